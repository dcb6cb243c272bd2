#!/usr/bin/env bash
# A lone voter bootstraps the ring as soon as an observer could outlive it. The range can be changed
# while no addresses are in use.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/addresses.sh"

lab_up 2
lab plugin 1 install
assert_empty ring 1
assert_contains "$(weave 1 status ipam)" "idle:"
lab plugin 2 install "EXTRA_ARGS=--ipalloc-init=observer" WEAVE_PEERS=$UNDERLAY.1
admit 1 2
wait_for 15 has_connections 2 1
for number in 1 2; do wait_for 10 has_ring $number; done
for number in 1 2; do network $number web --ipam-driver "$PLUGIN" --subnet 10.40.0.0/16; done
within 10 run 2 c2 web
run 1 c1 web
assert_eq "$(ring 2)" "$(ring 1)" ring
wait_for 10 reaches 1 c1 "$(address 2 c2 web)"

d 1 rm -f c1 >/dev/null
d 1 network rm web >/dev/null
d 1 plugin disable "$PLUGIN" >/dev/null
d 1 plugin set "$PLUGIN" IPALLOC_RANGE=10.64.0.0/16
d 1 plugin enable "$PLUGIN" >/dev/null
# This name selects the default subnet, which is the entire range.
network 1 app --ipam-driver "$PLUGIN" --ipam-opt works.weave.network=weave
within 10 run 1 a1 app
[[ $(address 1 a1 app) == 10.64.* ]] || fail "address outside the new range: $(address 1 a1 app)"
wait_for 15 conflicts_contain 1 "give all hosts the same IPALLOC_RANGE"

d 1 rm -f a1 >/dev/null
d 1 network rm app >/dev/null
d 1 plugin disable "$PLUGIN" >/dev/null
d 1 plugin set "$PLUGIN" IPALLOC_RANGE=10.32.0.0/12
d 1 plugin enable "$PLUGIN" >/dev/null
has_rejoined() { has_ring 1 && [[ $(ring 1) == "$(ring 2)" ]]; }
wait_for 30 has_rejoined
for number in 1 2; do wait_for 30 no_conflicts $number; done
