#!/usr/bin/env bash
# Containers are created and removed concurrently on all hosts, without failures, hangs or leaks.
. "$(dirname "$0")/../../lib/hosts.sh"

mesh_up 3
local_network 3 web 10.40
for number in 1 2 3; do run $number c$number web; done
rounds() { # N
  local round
  for round in {1..12}; do d "$1" run --rm --network web lab true || return 1; done
}
pids=()
for number in 1 2 3; do
  rounds $number & pids+=($!)
  rounds $number & pids+=($!)
done
for pid in "${pids[@]}"; do wait "$pid" || fail "docker run failed"; done
all_reach_all "1:c1:$(address 1 c1 web)" "2:c2:$(address 2 c2 web)" "3:c3:$(address 3 c3 web)"
# Only the remaining container's veth should be left.
has_one_veth() { [[ $(links_in_weave_namespace "$1" | grep -c '^vp') == 1 ]]; }
for number in 1 2 3; do wait_for 5 has_one_veth $number; done
# Create and remove networks too.
for round in {1..5}; do
  network 1 "gone$round" --subnet "10.5$round.0.0/16"
  d 1 run --rm --network "gone$round" lab true
  d 1 network rm "gone$round" >/dev/null
done
