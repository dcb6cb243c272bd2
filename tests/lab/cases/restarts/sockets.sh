#!/usr/bin/env bash
# The supervisor holds the daemon's sockets through a crash and an upgrade: nobody can take a port,
# queries wait, and nothing is held for longer than it is used.
. "$(dirname "$0")/../../lib/names.sh"
. "$LIB/publish.sh"

launch_up 1 --dns --dns-listen-address 127.0.0.1:5353 -H tcp://127.0.0.1:12375
backend 1 web weave --label "$PUBLISH=8080:80, 8081-8082/udp"
run 1 doomed weave
assert_response 'web *' router "tcp $UNDERLAY.1 8080"
supervisor=$(on 1 ps -o ppid= -p "$(daemon_pid 1)" | xargs)

can_bind() { # tcp|udp PORT
  on 1 setpriv --reuid 65534 /usr/bin/python3 -SIc 'import socket, sys
s = socket.socket(type=socket.SOCK_STREAM if sys.argv[1] == "tcp" else socket.SOCK_DGRAM)
for option in socket.SO_REUSEADDR, socket.SO_REUSEPORT: s.setsockopt(socket.SOL_SOCKET, option, 1)
s.bind(("127.0.0.1", int(sys.argv[2])))
if sys.argv[1] == "tcp": s.listen()' "$@"
}
held() { on 1 find "/proc/$supervisor/fd" -lname 'socket:*' -printf '%l\n' | sort; }
holds() { [[ $(held | wc -l) == "$1" ]]; } # COUNT
has_queued_query() { in_container 1 web ss -Huan | awk '$2 > 0' | matches 127.0.0.11; }

scenario 'while no daemon runs'
wait_for 5 prints 2 value 1 '{{.dns.intercepted_containers}}'
before=$(held)
on 1 kill -STOP "$supervisor"
kill_daemon 1
for port in 'tcp 6782' 'tcp 6783' 'udp 6783' 'tcp 12375' 'tcp 5353' 'udp 5353' 'tcp 8080' 'udp 8082'; do
  assert_refused 'Address already in use' can_bind $port
done
# On a busy machine, these steps outlast the lease.
in_container 1 web nft 'flush set ip weave-dns lease; add element ip weave-dns lease { 127.0.0.11 timeout 10m }'
TIMEOUT=120 in_container 1 web python3 -S "$CLIENTS/dns.py" ask 127.0.0.11 web.weave.local A udp >"$WORK/answer" &
query=$!
wait_for 5 has_queued_query
on 1 kill -KILL "$(container_pid 1 doomed)"

scenario 'the next daemon answers the query, and frees the namespace of the exited container'
on 1 kill -CONT "$supervisor"
wait $query
prints "NOERROR $(address 1 web weave)" cat "$WORK/answer"
wait_for 15 holds $(($(wc -l <<<"$before") - 2))

scenario 'an upgrade keeps every socket'
before=$(held)
other_build "$WORK/next"
PROGRAM=$WORK/next launch 1 >/dev/null 2>&1
runs_program 1 "$WORK/next" || fail 'the daemon does not run the new version'
# Only the channel to the daemon is new.
differs_by_one() { [[ $(comm -3 <(echo "$before") <(held) | wc -l) == 2 ]]; }
recovers 5 differs_by_one
assert_response 'web *' router "tcp $UNDERLAY.1 8080"
server_answers() { on 1 sh -c 'echo web.weave.local A | dnsperf -s 127.0.0.1 -p 5353 -n 1' | matches 'NOERROR 1 '; }
recovers 5 server_answers

scenario 'a port is free once its container is gone'
on 1 pkill -f 'published.py serve'
d 1 rm -f web >/dev/null
for port in 'tcp 8080' 'udp 8082'; do wait_for 5 can_bind $port; done

scenario "a launch fails if another program has got the tunnel's port while the plugin was disabled"
lab plugin 1 disable -f
on 1 socat -u UDP6-RECV:6783 /dev/null &
is_taken() { on 1 ss -Hlun 'sport = :6783' | matches .; }
wait_for 5 is_taken
lab plugin 1 enable
wait_for 10 has_warning 1 listen-failed 'cannot listen on UDP port 6783'
PROGRAM=$WORK/next assert_exit 1 'tunnel: cannot listen on UDP port 6783' launch 1
on 1 pkill -KILL -x socat
wait_for 20 has_no_warning 1 listen-failed 'cannot listen on UDP port'

rm "$WORK/next"
launch_down
