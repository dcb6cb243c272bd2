#!/usr/bin/env bash
# IPAM ring bootstrap: by consensus (requests time out without a quorum), with observers, and from
# seed peers. Also covers two separately bootstrapped rings meeting.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/addresses.sh"

lab_up 3
plugin() { lab plugin "$1" install "${@:2}"; }

# Without a quorum, requests fail and name the missing peer. Bootstrap resumes once peers join.
plugin 1 "EXTRA_ARGS=--ipalloc-init=consensus=3" WEAVE_PEERS=$UNDERLAY.2
network 1 web --ipam-driver "$PLUGIN" --subnet 10.40.0.0/16
is_refused() {
  if refusal=$(d 1 run --rm --network web lab true 2>&1); then fail "an address was allocated before the ring was bootstrapped"; fi
}
within 8 is_refused
assert_contains "$refusal" "waiting for 2 of 3 expected hosts"
assert_contains "$refusal" "missing: $UNDERLAY.2:6783 ("
assert_contains "$(weave 1 status ipam)" "waiting for 2 of 3 expected hosts"
assert_refused "waiting for 2 of 3 expected hosts" weave 1 prime
assert_refused "waiting for 2 of 3 expected hosts" weave 1 ipam claim near 10.40.0.9/16
# Addresses outside the managed subnets do not need the ring.
within 2 weave 1 ipam claim far 10.99.0.9/24
weave 1 ipam release far

# An observer does not vote, but can still allocate addresses.
plugin 2 "EXTRA_ARGS=--ipalloc-init=observer" WEAVE_PEERS=$UNDERLAY.1
wait_for 15 has_connections 1 1
refusal=$(weave 1 prime 2>&1) && fail "an observer completed the quorum"
assert_contains "$refusal" "waiting for 2 of 3 expected hosts"
assert_contains "$refusal" "no configured host is missing"
plugin 3 "EXTRA_ARGS=--ipalloc-init=consensus=3" WEAVE_PEERS=$UNDERLAY.1
admit 1 3
wait_for 15 has_ring 1
for number in 2 3; do network $number web --ipam-driver "$PLUGIN" --subnet 10.40.0.0/16; done
for number in 1 2 3; do run_many $number c web 2; done >"$WORK/addresses"
assert_unique "$WORK/addresses" 6

# Changing the range while addresses are in use is reported as a conflict.
d 1 plugin disable -f "$PLUGIN" >/dev/null
d 1 plugin set "$PLUGIN" IPALLOC_RANGE=10.64.0.0/16
d 1 plugin enable "$PLUGIN" >/dev/null
wait_for 15 conflicts_contain 1 "IPALLOC_RANGE was changed from 10.32.0.0/12 to 10.64.0.0/16"
assert_contains "$(ipam 1 '.ipam.conflicts[]')" "weave reset"

# Seed peers can allocate before they are connected.
for number in 1 2 3; do
  d $number rm -f c1 c2 >/dev/null
  d $number network rm web >/dev/null
  d $number plugin rm -f "$PLUGIN" >/dev/null
  on $number rm -rf /var/lib/weave
done
for number in 1 2; do
  plugin $number "EXTRA_ARGS=--ipalloc-init=seed=host1,host2"
  # Outside IPALLOC_RANGE, every seed peer owns a share of each subnet.
  network $number web --ipam-driver "$PLUGIN" --subnet 10.60.0.0/16
  run_many $number c web 3
done >"$WORK/addresses"
assert_unique "$WORK/addresses" 6
weave 1 connect $UNDERLAY.2
weave 2 connect $UNDERLAY.1
wait_for 15 has_connections 1 1
wait_for 10 reaches 1 c1 "$(address 2 c2 web)"
assert_eq "$(ring 1)" "$(ring 2)" ring

# A separately bootstrapped ring connects. Its host joins the larger one, and keeps its address.
plugin 3
network 3 other --ipam-driver "$PLUGIN" --subnet 10.61.0.0/16
run 3 c1 other
former=$(ring 1)
assert_ne "$(ring 3)" "$former" 'the two rings'
weave 3 connect $UNDERLAY.1
admit 1 3
wait_for 20 prints "$former" ring 3
for number in 1 2 3; do wait_for 30 no_conflicts $number; done
run 1 c9 web
run 3 c9 other
network 1 other --ipam-driver "$PLUGIN" --subnet 10.61.0.0/16
assert_refused 'on host host3' d 1 run --rm --network other --ip "$(address 3 c1 other)" lab true
