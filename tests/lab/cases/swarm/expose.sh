#!/usr/bin/env bash
# `weave expose NETWORK` in a swarm, with either allocator, on a node with and without a task.
. "$(dirname "$0")/../../lib/hosts.sh"

host_reaches() { on "$1" ping -c 1 -W 2 "$(weave "$1" dns-lookup "$2")"; } # N SERVICE
knows_address() { weave "$1" status endpoints | matches -F " $2 "; } # N ADDRESS
has_no_network() { omits "^$2\$" d "$1" network ls --format '{{.Name}}'; } # N NETWORK

swarm_up 2 WEAVE_DNS=true
network 1 builtin -o encrypted --subnet 10.6.0.0/24
network 1 shared --ipam-driver "$PLUGIN"
assert_refused 'a swarm worker has a network only' weave 2 expose builtin

for name in builtin shared; do
  service "db-$name" $name 1 --constraint node.hostname==host2
  first=$(weave 1 expose $name)
  wait_for 30 host_reaches 1 "db-$name"
  wait_for 5 knows_address 2 "$first"
  second=$(weave 2 expose $name)
  wait_for 30 host_reaches 2 "db-$name"

  # The swarm takes the network away from the worker with its last task.
  d 1 service rm "db-$name" >/dev/null
  wait_for 30 has_no_network 2 $name
  wait_for 30 on 1 ping -c 1 -W 2 "$second"
  for number in 1 2; do weave $number hide $name; done
done

scenario "a task that is given the address of a host is replaced"
network 1 small --subnet 10.7.0.0/29
service app small 1 --constraint node.hostname==host2 --restart-delay 1s
weave 1 expose small
wait_for 5 knows_address 2 10.7.0.1
assert_eq "$(weave 2 expose small)" 10.7.0.6 'the address of the second host'
was_refused() { d 1 service ps --no-trunc app | matches 'weave hide'; }
replaces_task() {
  was_refused || { d 2 kill "$(task_container 2 app)"; false; }
}
wait_for 60 replaces_task
wait_for 30 host_reaches 1 app
for number in 1 2; do weave $number hide; done
