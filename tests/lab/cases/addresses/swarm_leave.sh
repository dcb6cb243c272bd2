#!/usr/bin/env bash
# When a node is removed from the swarm, the remaining peers take over its IP ranges.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/addresses.sh"

# Give every host a range: two bootstrap the ring, and the third gets one when it needs an address.
swarm_up 3 WEAVE_LEGACY_SOCKETS=weavemesh
for number in 1 2 3; do
  wait_for 8 weave $number prime
  weave $number expose >/dev/null
  weave $number hide
done
for number in 1 2 3; do wait_for 5 owns_something 1 $number; done
lab poweroff 3
lost() { [[ $(report "$1" | jq '.ipam.subnets[0].unreachable_addresses') -gt 0 ]]; }
wait_for 15 lost 1
down() { [[ $(d 1 node inspect -f '{{.Status.State}}' host3) == down ]]; }
wait_for 40 down
stays 2 lost 1
d 1 node rm host3 >/dev/null
begin=$(limit_ms)
wait_for 10 nothing_lost 1
wait_for 10 nothing_lost 2
echo "taken over $(($(limit_ms) - begin)) ms after the node was removed"
