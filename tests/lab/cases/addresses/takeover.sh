#!/usr/bin/env bash
# The ranges of a dead host are taken over, by a majority after a timeout or by `weave rmpeer`. An
# evicted host that returns detects the eviction and keeps its containers' addresses. Two hosts that
# removed each other reconcile when they reconnect.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/addresses.sh"

mesh_up 3 IPALLOC_TAKEOVER_AFTER=12s
for number in 1 2 3; do wait_for 8 weave $number prime; done
ipam_network 3 web --subnet 10.33.0.0/16
run 3 c3 web --ip 10.33.0.77 --restart always
owns_something 1 3 || fail "host3 owns nothing"

# Automatic takeover happens no earlier than the configured timeout.
lab cut 3
begin=$(now_ms)
has_lost_all() { owns_nothing 1 3 && owns_nothing 2 3; }
wait_for 60 has_lost_all
echo "taken over after $(($(now_ms) - begin)) ms"
assert_at_most 12000 $(($(now_ms) - begin)) "time before the takeover"
wait_for 10 nothing_lost 1
wait_for 10 nothing_lost 2

# The partitioned host stops allocating, since its ranges may have been taken over.
assert_refused "cut off" d 3 run --rm --network web lab true

# On return, the host detects the eviction, keeps its container's address and can allocate again.
lab heal 3
wait_for 40 has_connections 3 2
has_noticed() { weave 3 logs | matches "evicted this host"; }
wait_for 20 has_noticed
wait_for 20 d 3 run --rm --network web lab true
assert_refused "used by" d 1 run --rm --network web --ip "$(address 3 c3 web)" lab true
wait_for 10 reaches 3 c3 "$(run 1 c1 web; address 1 c1 web)"

logs=$(weave 1 logs && weave 2 logs)
assert_contains "$logs" 'took over the IP ranges of a peer peer="host3 ('
assert_contains "$logs" 'its IP ranges were taken over peer="host3 ('
wait_for 20 no_conflicts 3

# Manual takeover.
assert_refused "is still reachable" weave 1 rmpeer host3
lab poweroff 3
unreachable() { [[ $(report 1 | jq '.ipam.subnets[0].unreachable_addresses') -gt 0 ]]; }
wait_for 15 unreachable
wait_for 9 weave 1 rmpeer host3
wait_for 5 nothing_lost 1
wait_for 5 nothing_lost 2
assert_contains "$(weave 1 status ipam)" host2

# Each side of a partition removes the other, so both allocate the same address.
lab cut 2
for pair in "1 2" "2 1"; do
  read -r here there <<<"$pair"
  wait_for 60 has_lost "$here" "$there"
  wait_for 60 weave "$here" rmpeer "host$there"
  run "$here" twice web --ip 10.33.0.99
done
lab heal 2
for number in 1 2; do
  wait_for 60 conflicts_contain $number "10.33.0.99 is used by"
  assert_contains "$(weave $number status 2>&1)" "10.33.0.99 is used by"
done
d 1 rm -f twice >/dev/null
has_settled() { omits 10.33.0.99 ipam "$1" '.ipam.conflicts[]' && nothing_lost "$1"; } # N
for number in 1 2; do wait_for 60 has_settled $number; done
run_many 1 after web 3 >"$WORK/after"
run_many 2 after web 3 >>"$WORK/after"
echo "host2 10.33.0.99" >>"$WORK/after"
assert_unique "$WORK/after" 7
