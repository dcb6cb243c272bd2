#!/usr/bin/env bash
# A published port survives restarts of the daemon, of Docker and of hosts, and is repaired after
# other programs have interfered.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/publish.sh"
trust_underlay

launch_up 3 --publish-ports 80,80/udp,81
outside_up
local_network 3 web 10.40
serve outside 7000 outside

replica() { # N
  d "$1" run -d --name web --network web --ip "10.40.$1.10" --restart always --label "$PUBLISH=80, 80/udp, 82:80" \
    --hostname "web$1" lab answer 0 >/dev/null
}
d 1 run -d --name classic --restart always -p 82:80 lab answer 0 >/dev/null
replica 2
backend 2 echo web --label "$PUBLISH=81:80"
assert_response "echo $CLIENT" outside "tcp $UNDERLAY.1 81"
wait_for_preferred_transports

scenario 'connections outlive the daemons, docker network prune and a flushed firewall'
probe outside "hold $UNDERLAY.1 81 $WORK/stop" >"$WORK/inbound" &
inbound=$!
probe inside 2 echo "hold $CLIENT 7000 $WORK/stop" >"$WORK/outbound" &
outbound=$!
for file in inbound outbound; do wait_for 5 test -s "$WORK/$file"; done

is_restarted() { has_changed "$2" daemon_pid "$1" && has_connections "$1" 2; } # N OLD-PID
for number in 1 2; do
  old=$(daemon_pid $number)
  kill_daemon $number
  wait_for 10 is_restarted $number "$old"
done
restart_plugin 1
wait_for 10 lists_port 1 '81/tcp echo 1/1 host1 host2 host3'
touch "$WORK/stop"
wait $inbound $outbound
assert_eq "$(uniq -c "$WORK/inbound" | xargs)" "2 echo $CLIENT"
assert_eq "$(uniq -c "$WORK/outbound" | xargs)" "2 outside $UNDERLAY.2"

assert_contains "$(d 2 network prune -f)" weave_uplink
assert_response "outside $UNDERLAY.2" inside 2 echo "tcp $CLIENT 7000 wait=2"
assert_response "echo $CLIENT" outside "tcp $UNDERLAY.2 81 wait=2"

on 1 sh -ec 'nft list table ip weave-publish >/run/saved.nft; unshare -n nft -f /run/saved.nft'
on 1 sh -ec 'nft delete table ip weave-publish; ip link delete weave-gw; ip netns exec weave-gw2 nft flush ruleset'
assert_response_again "echo $CLIENT" outside "tcp $UNDERLAY.1 81 wait=2"
d 2 rm -f echo >/dev/null

# Closing a socket with unread data resets its connection. Linux keeps such an entry for ten seconds,
# which a busy machine would outlast.
leave_reset_connection() { # SOURCE-PORT
  local server pid timeout=net.netfilter.nf_conntrack_tcp_timeout_close
  server=$(d 2 inspect -f '{{.State.Pid}}' web)
  on 1 ip netns exec weave-gw2 sysctl -qw $timeout=600
  on 2 kill -STOP "$server"
  probe outside "tcp $UNDERLAY.1 80 source=$1 wait=120" >/dev/null &
  pid=$!
  wait_for 5 has_unread_request
  on 2 kill -CONT "$server"
  wait $pid
  on 1 ip netns exec weave-gw2 sysctl -qw $timeout=10
}
has_unread_request() { inside 2 web ss -Htn state established | matches '^[1-9]'; }

scenario "a dead host's backends leave, and its UDP flows and closed connections move"
assert_response "web2 $CLIENT" outside "udp $UNDERLAY.1 80 source=5000"
leave_reset_connection 5001
replica 3
assert_response '10.40.2.10 10.40.3.10' outside "names $UNDERLAY.1 80"
lab poweroff 2
wait_for 15 lists_port 1 '80/tcp web 1/2 host1 host3'
assert_response_again 10.40.3.10 outside "names $UNDERLAY.1 80"
assert_response_again "web3 $CLIENT" outside "udp $UNDERLAY.1 80 source=5000"
wait_for 5 responds "10.40.3.10 $CLIENT" outside "tcp $UNDERLAY.1 80 source=5001 wait=2"

scenario 'Docker restarts the container while its API is unavailable'
lab poweron 2
assert_response_again 10.40.2.10 outside "names $UNDERLAY.2 80"
assert_response_again '10.40.2.10 10.40.3.10' outside "names $UNDERLAY.1 80"
lab dockerd 3 restart
assert_response_again 10.40.3.10 outside "names $UNDERLAY.3 80"
for number in 2 3; do
  assert_eq "$(interfaces $number web)" eth0
  assert_response "outside $UNDERLAY.$number" inside $number web "tcp $CLIENT 7000 wait=2"
done

scenario "Docker keeps its port, although it starts its containers after the daemon"
lab reboot 1
assert_response_again '10.40.2.10 10.40.3.10' outside "names $UNDERLAY.1 80"
assert_response '172.17.0.*' outside "names $UNDERLAY.1 82"

scenario 'a host that returns without its container does not revive that backend'
d 3 update --restart no web >/dev/null
lab poweroff 3
wait_for 15 lists_port 1 '80/tcp web 1/2 host1 host2'
assert_response 10.40.2.10 outside "names $UNDERLAY.1 80"
lab poweron 3
wait_for 15 has_connections 1 2
stays $STABLE_SECONDS responds 10.40.2.10 outside "names $UNDERLAY.1 80 wait=$STABLE_WAIT"

for number in 1 2 3; do clean_host $number; done
for number in 1 2 3; do wait_for 15 has_no_gateway $number; done
launch_down
