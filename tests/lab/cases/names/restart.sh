#!/usr/bin/env bash
# While a daemon restarts, the other hosts keep its names. The queries on its own host wait for it,
# instead of going to Docker and from there to the upstream server.
. "$(dirname "$0")/../../lib/names.sh"
trust_underlay

mesh_up 2
serve_external_names
local_network 2 web 10.40
run 1 near web --network-alias both
run 2 far web --network-alias both
near=$(address 1 near web) far=$(address 2 far web)

ask() { in_container "$1" "$2" python3 -S "$CLIENTS/dns.py" ask 127.0.0.11 "${@:3}"; } # N CONTAINER NAME [TYPE TRANSPORT]
# Repeats a query from host 1 until it gets any response.
first_response() { until ask 1 near "$@" 2>/dev/null; do pause 0.1; done; }

wait_for 5 prints "NOERROR $near" ask 2 far near
wait_for 5 prints "NOERROR $far" ask 1 near far
wait_for 5 on 1 grep -rqa far.weave.local /run/weave/peer-records

scenario "the daemon is killed, and its supervisor cannot restart it yet"
daemon=$(daemon_pid 1)
supervisor=$(on 1 ps -o ppid= -p "$daemon")
on 1 kill -STOP $supervisor
kill_daemon 1
wait_for 5 prints '' in_container 1 near ss -wanH
# On a busy machine, the steps below outlast the lease. fail_open.sh covers its expiry.
in_container 1 near nft 'flush set ip weave-dns lease; add element ip weave-dns lease { 127.0.0.11 timeout 10m }'

first_response far A udp >"$WORK/udp" &
over_udp=$!
first_response far A tcp >"$WORK/tcp" &
over_tcp=$!

wait_for 10 prints "NOERROR $far" ask 2 far both
prints "NOERROR $near" ask 2 far near
# Docker must not answer in place of the daemon.
TIMEOUT=1 assert_unanswered ask 1 near far

scenario "it is back"
on 1 kill -CONT $supervisor
wait_for 20 test -s "$WORK/udp" -a -s "$WORK/tcp"
wait $over_udp $over_tcp
prints "NOERROR $far" cat "$WORK/udp"
prints "NOERROR $far" cat "$WORK/tcp"
recovers 10 prints "NOERROR $(printf '%s\n' "$near" "$far" | sort | paste -sd' ')" ask 2 far both
