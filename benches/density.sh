#!/usr/bin/env bash
# Measures what a host's own containers cost its daemon: the CPU time of starting and removing one
# more, and the CPU time at rest. It then compares commands, restarts and idling, Docker included,
# on a small and a large host. Each build has a real host with one peer, and they take turns.
# usage: density.sh BINARY [OTHER]    static `weave` binaries
#   KINDS="bridge plain allow egress publish publish6 silent networks"   see KINDS in lib/density.py
#   RESIDENTS="0 150"   numbers of containers of the same kind that keep running
#   ROUNDS=5            each round starts and removes four containers
#   REBOOT=1            also time a reboot with the published ports; 0 skips that
#   LARGE="150 60"      the containers and networks of the large host; empty skips that comparison
#   IDLE=600            the seconds for which the large host idles
set -euo pipefail
(($# > 0)) || { sed -n '2,11s/^# //p' "$0" >&2; exit 2; }
binaries=()
for binary; do binaries+=("$(realpath "$binary")"); done
cd "$(dirname "$0")/.."
export LAB=${LAB:-density}
. tests/lab/lib/hosts.sh
. benches/lib/compare.sh
trap 'lab down >/dev/null 2>&1; rm -rf "$WORK"' EXIT

# Build N runs on host N, and on its peer, which has a higher number.
builds=${#binaries[@]}
lab_up $((2 * builds)) >/dev/null
for ((number = 1; number <= builds; number++)); do
  select_binary "${binaries[number - 1]}"
  for host in $number $((number + builds)); do
    lab plugin "$host" install WEAVE_PASSWORD=a-long-enough-password \
      "WEAVE_PEERS=$UNDERLAY.$number $UNDERLAY.$((number + builds))" >/dev/null
  done
  wait_for 15 has_connections $number 1

  d $number network create plain >/dev/null
  network $number web --subnet 10.40.0.0/16
  network $number guarded --subnet 10.42.0.0/16
  network $number closed --internal --subnet 10.41.0.0/16
done

python3 benches/lib/density.py "$builds"
[[ -z ${LARGE-default} ]] || python3 benches/lib/interfaces.py "${binaries[@]}"
