#!/usr/bin/env bash
# A fixed address moves between hosts twenty times without a leak, and garbage collection keeps it.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/fixed_ip.sh"
. "$LIB/addresses.sh"

has_used() { # N COUNT
  [[ $(ipam "$1" '[.ipam.subnets[] | select(.subnet == "10.90.0.0/24").peers[].used_addresses] | add') == "$2" ]]
}
# Two probes, a virtual IP, and the task's fixed address beside the one that swarm has allocated.
USED=5

fixed_up 2
fixed_service mover 10.90.0.53 --constraint node.hostname==host2
wait_for 30 leads_to 1 10.90.0.53 2 mover
wait_for 10 has_used 1 $USED

scenario 'twenty moves'
for ((moves = 0; moves < 20; moves++)); do
  to=$((moves % 2 + 1))
  move mover $to
  wait_for 30 leads_to $((3 - to)) 10.90.0.53 $to mover
done
for number in 1 2; do wait_for 10 has_used $number $USED; done

scenario 'garbage collection keeps the address'
task=$(task_container 2 mover)
for ((rounds = 0; rounds < 9; rounds++)); do
  pause 10
  has_used 2 $USED || fail "the allocations have changed: $(weave 2 status ipam)"
done
assert_eq "$(task_container 2 mover)" "$task" 'the task'
for number in 1 2; do assert_empty ipam $number '.ipam.conflicts[]'; done

d 1 service rm mover >/dev/null
wait_for 20 has_used 1 2
