#!/usr/bin/env bash
# A partitioned host keeps allocating from its own ranges. A host that joins later obtains ranges from a
# peer, and reports an unreachable owner. A leaving host transfers its ranges.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/addresses.sh"

# Two hosts bootstrap the ring. The third joins later.
lab_up 3
lab plugin 1 install "WEAVE_PEERS=$(peer_list 2)"
lab plugin 2 install "WEAVE_PEERS=$(peer_list 2)"
wait_for 12 weave 1 prime
wait_for 10 has_ring 2
lab plugin 3 install "WEAVE_PEERS=$(peer_list 3)"
admit 1 3
mesh_ready 3
wait_for 10 has_ring 3
assert_eq "$(ring 3)" "$(ring 1)" ring

# It gets a share before it needs one.
wait_for 30 owns_something 3 3
ipam_network 3 web --subnet 10.33.0.0/16
within 3 run 3 c3 web
run 1 c1 web
wait_for 5 reaches 1 c1 "$(address 3 c3 web)"

# Both sides of a partition keep allocating.
lab cut 1
run_many 1 alone web 5 >"$WORK/addresses"
run_many 2 rest web 5 >>"$WORK/addresses"
run_many 3 rest web 5 >>"$WORK/addresses"
for number in 1 3; do echo "host$number $(address $number c$number web)" >>"$WORK/addresses"; done
lab heal 1
recovers 30 has_connections 1 2
run_many 1 healed web 2 >>"$WORK/addresses"
assert_unique "$WORK/addresses" 19
no_conflicts 1 || fail "$(ipam 1 .ipam.conflicts)"

# A request for an address whose owner is unreachable fails with the reason instead of hanging.
lab cut 3
wait_for 15 has_lost 1 3
third=$(address 3 c3 web)
within 4 assert_refused "host3 cannot be reached" d 1 run --rm --network web --ip "$third" lab true
lab heal 3
wait_for 30 has_connections 3 2

# A leaving host transfers its ranges.
d 2 rm -f rest1 rest2 rest3 rest4 rest5 >/dev/null
d 2 network rm web >/dev/null
owns_something 1 2 || fail "host2 had nothing to hand over"
within 9 weave 2 reset --yes
wait_for 5 owns_nothing 1 2
wait_for 10 nothing_lost 1
