#!/usr/bin/env bash
# Linux 6.18 and iproute2 6.1: how long does it take to dump a large bridge forwarding database?
#
# Expected: four times the entries take four times as long, as for routes and neighbours.
#
# Observed: at least twelve times as long. The dump is returned in chunks, and the kernel walks the
# entries from the start for each chunk. 120,000 entries take half a second of CPU time, which
# change notifications (RTNLGRP_NEIGH) avoid.
#
# Requires root and iproute2. Runs in a temporary namespace.
set -euo pipefail

uname -r | grep '^6\.18'
ip -V | grep 'iproute2-6\.1\.'
host=finding-fdb
ip netns add $host
trap 'ip netns delete $host' EXIT
ip -n $host link add br0 type bridge
ip -n $host link add port0 type veth peer name other0
ip -n $host link set port0 master br0

entries() { # FROM TO: addresses as `bridge` takes them
  awk -v from="$1" -v to="$2" 'BEGIN {for (n = from; n < to; n++)
    printf "fdb add 02:00:00:%02x:%02x:%02x dev port0 master static\n", n / 65536 % 256, n / 256 % 256, n % 256}'
}
read_milliseconds() { # the best of three, in the kernel
  for _ in 1 2 3; do
    ip netns exec $host bash -c 'TIMEFORMAT=%S; time bridge fdb show br br0 >/dev/null' 2>&1
  done | sort -n | awk 'NR == 1 {printf "%d\n", $1 * 1000}'
}

entries 0 30000 | bridge -n $host -batch -
few=$(read_milliseconds)
entries 30000 120000 | bridge -n $host -batch -
many=$(read_milliseconds)
echo "30,000 entries: $few ms; 120,000 entries: $many ms"
((many > 8 * few))
