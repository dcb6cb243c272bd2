#!/usr/bin/env bash
# Measures `docker run --rm` on each kind of network, interleaved, for `make bench`. Prints
# `NETWORK<TAB>MS` with the median of RUNS runs.
export LAB=${LAB:-starts}
. "$(dirname "$0")/../../tests/lab/lib/hosts.sh"
RUNS=${RUNS:-20}
work=$(mktemp -d)
trap 'rm -rf "$work"; lab down >&2' EXIT

# Each network's name and its label in the report.
networks=(none:none bridge:"Docker's bridge" own:"a user-defined bridge" overlay:"Docker's overlay" weave:"Weave Net, swarm scope" local:"Weave Net, local scope")

prepare() {
  lab down
  swarm_up 2 WEAVE_LEGACY_SOCKETS=weavemesh
  d 1 network create -d overlay --attachable overlay
  d 1 network create -d "$PLUGIN" --attachable weave
  d 2 network create own
  # A driver with swarm scope can only create local networks through a second socket name.
  wait_for 5 on 2 test -S /run/docker/plugins/weavemesh.sock
  d 2 network create -d weavemesh local
}

prepare >&2
order=("${networks[@]%%:*}")
for ((round = 0; round <= RUNS; round++)); do
  # Rotate the order, so that cleanup from the previous run affects all networks equally.
  order=("${order[@]:1}" "${order[0]}")
  for network in "${order[@]}"; do
    # Discard the first round, which runs with cold caches.
    run_milliseconds 2 "$network" | if ((round == 0)); then cat >/dev/null; else cat >>"$work/$network"; fi
  done
done
for network in "${networks[@]}"; do
  printf '%s\t%s\n' "${network#*:}" "$(median <"$work/${network%%:*}")"
done
