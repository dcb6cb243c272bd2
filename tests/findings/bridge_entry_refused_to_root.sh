#!/usr/bin/env bash
# Linux 6.18 and iproute2 6.1: can root add a bridge FDB entry while the port is down?
#
# Expected: yes, for every kind of entry. It takes effect when the port comes up.
#
# Observed: a static entry is accepted, but a `dynamic` one fails with "Operation not permitted",
# even for root: a port that is not learning accepts no dynamic entries. Once the port is up,
# without spanning tree, the entry is accepted immediately.
#
# Requires root and iproute2. Runs in a temporary namespace.
set -euo pipefail

uname -r | grep '^6\.18'
ip -V | grep 'iproute2-6\.1\.'
host=finding-port
ip netns add $host
trap 'ip netns delete $host' EXIT
ip -n $host link add br0 type bridge
ip -n $host link set br0 up
ip -n $host link add port0 type veth peer name other0
ip -n $host link set port0 master br0

add() { bridge -n $host fdb add "$1" dev port0 master "$2" 2>&1; }
echo '-- the port is down'
add 02:00:00:00:00:01 static
if refusal=$(add 02:00:00:00:00:02 dynamic); then exit 1; fi
grep 'Operation not permitted' <<<"$refusal"
echo '-- the port is up'
for end in port0 other0; do ip -n $host link set $end up; done
add 02:00:00:00:00:02 dynamic
bridge -n $host fdb show br br0 | grep '^02:00:00:00:00:0'
