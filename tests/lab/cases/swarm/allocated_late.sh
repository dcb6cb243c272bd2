#!/usr/bin/env bash
# A manager that starts while the plugin is disabled fails to allocate its networks, and would only
# retry after five minutes. The plugin triggers an earlier retry and cleans up afterwards, even if
# the engine is too busy to respond to its first requests.
. "$(dirname "$0")/../../lib/hosts.sh"

swarm_up 1
network 1 web --attachable

allocation_failures() { lab log 1 | grep -c 'failed allocating network .*found but disabled.*existingOnly=false' || true; }
allocation_failed_again() { (($(allocation_failures) > $1)); }
joins() { d 1 run --rm --network web lab true; }
nothing_left() {
  local ids
  ids=$(d 1 network ls -q -f name=weave-allocation) && [[ -z $ids ]]
}

# Suspends the engine as soon as the plugin starts, for longer than the plugin's request timeout.
stall_engine() {
  on 1 timeout 300 bash -c 'until pgrep -f "^/weave plugin" >/dev/null; do sleep 0.005; done
    engine=$(</run/docker.pid); kill -STOP "$engine"; sleep 8; kill -CONT "$engine"'
  # The engine's parent, nsenter, was suspended with it.
  kill -CONT "$(<"$RUN/host1/dockerd.outer")"
}

for meanwhile in true stall_engine; do
  before=$(allocation_failures)
  lab plugin 1 disable -f
  lab dockerd 1 restart
  wait_for 20 allocation_failed_again "$before"
  $meanwhile &
  lab plugin 1 enable
  wait $!
  wait_for 40 plugin_known_to_swarm 1
  wait_for 60 joins
  wait_for 20 nothing_left
done
