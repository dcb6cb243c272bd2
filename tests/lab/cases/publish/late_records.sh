#!/usr/bin/env bash
# Connections to a container on another host outlive a daemon that restarts without its record. The
# cache lacks the latest records, and those that a restarting peer has yet to publish again.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/publish.sh"
trust_underlay

# There, the daemon's NAT chains for IPv6 are the only ones.
prefer_engine 20.10
launch_up 2 --publish-ports 81
outside_up
network 2 web --subnet 10.40.0.0/16 --ipv6 --subnet fd40::/64
backend 2 echo web --label "$PUBLISH=81:80"
assert_response "echo $CLIENT" outside "tcp $UNDERLAY.1 81"
assert_response "echo $CLIENT6" outside 'tcp fd77::1 81'
wait_for_preferred_transports

hold_connections() {
  rm -f "$WORK"/{stop,ipv4,ipv6}
  probe outside "hold $UNDERLAY.1 81 $WORK/stop" >"$WORK/ipv4" &
  ipv4=$!
  probe outside "hold fd77::1 81 $WORK/stop" >"$WORK/ipv6" &
  ipv6=$!
  for file in ipv4 ipv6; do wait_for 5 test -s "$WORK/$file"; done
}

restart_without_records() {
  local one
  assert_contains "$(on 1 nft list table ip weave-publish)" 'tcp . 81'
  one=$(daemon_pid 1)
  signal_plugin 2 STOP
  expect_exit 1 'signal: 9'
  on 1 sh -ec "kill -STOP $one; rm -rf /run/weave/peer-records; kill -KILL $one"
  wait_for 10 omits 'tcp . 81' on 1 nft list table ip weave-publish

  # The clients must send something meanwhile.
  pause 1
  signal_plugin 2 CONT
  wait_for 10 lists_port 1 '81/tcp echo 1/1 host1 host2'
}

assert_connections_survive() {
  hold_connections
  restart_without_records
  touch "$WORK/stop"
  wait "$ipv4" "$ipv6"
  assert_eq "$(uniq -c "$WORK/ipv4" | xargs)" "2 echo $CLIENT"
  assert_eq "$(uniq -c "$WORK/ipv6" | xargs)" "2 echo $CLIENT6"
}

scenario 'the host has no container of the service'
assert_connections_survive

scenario 'the host has a replica that publishes only another port'
network 1 web --subnet 10.40.0.0/16 --ip-range 10.40.1.0/24 --ipv6 --subnet fd40::/64
backend 1 echo web --ip6 fd40::1:1 --label "$PUBLISH=82:80"
assert_response "echo $CLIENT" outside "tcp $UNDERLAY.1 82"
assert_connections_survive

scenario 'a port that closes just after a restart resets its connections'
hold_connections
kill_and_replace_daemon 1
wait_for 10 lists_port 1 '81/tcp echo 1/1 host1 host2'
launch 1 --publish-ports none >/dev/null
wait_for 10 omits 'tcp . 81' on 1 nft list table ip weave-publish
# wait_for would outlast the daemon's 20 s wait for records, so check that the frontend is gone.
assert_omits 81/tcp on 1 cat /run/weave/gateways.json
for file in ipv4 ipv6; do wait_for 5 grep -q reset "$WORK/$file"; done

for number in 1 2; do clean_host $number; done
for number in 1 2; do wait_for 15 has_no_gateway $number; done
launch_down
