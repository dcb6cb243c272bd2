#!/usr/bin/env bash
# Engines join a swarm after the plugin was installed. New networks get swarm scope, and containers
# on existing local networks stay connected.
. "$(dirname "$0")/../../lib/hosts.sh"
trust_underlay

# Docker queries the scope shortly after the plugin is back.
makes_network() { # N SCOPE NAME [ARGS...]
  network "$1" "${@:3}" || return 1
  [[ $(d "$1" network inspect -f '{{.Scope}}' "$3") == "$2" ]] || { d "$1" network rm "$3"; return 1; }
}

mesh_up 2
local_network 2 own 10.41
for number in 1 2; do run $number "own$number" own; done
wait_for_preferred_transports
ping=$WORK/ping
ping_start 1 own1 "$(address 2 own2 own)" "$ping"

# Host 1's daemon restarts to change its scope, and then has no session until host 2 has joined too.
swarm_make 1
wait_for 40 has_scope 1 global
stays 1 reaches 1 own1 "$(address 2 own2 own)"
swarm_join 2
wait_for 40 has_scope 2 global
mesh_ready 2
for number in 1 2; do wait_for 40 plugin_known_to_swarm $number; done
wait_for 20 makes_network 1 swarm web --attachable
for number in 1 2; do run $number "c$number" web; done
wait_for 10 reaches 1 c1 "$(address 2 c2 web)"
assert_nothing_lost 1 "$ping" 'while the engines joined the swarm'
assert_eq "$(report 1 | jq -c '[.own_warnings[].message | select(contains("swarm"))]')" '[]' warnings

# A node that leaves creates local networks again. It is then outside the swarm's mesh, so its
# containers lose those of the swarm.
d 2 rm -f c2 >/dev/null
d 2 swarm leave >/dev/null
wait_for 40 has_scope 2 local
wait_for 20 makes_network 2 local later --subnet 10.42.0.0/16
wait_for 20 reaches_not 1 own1 "$(address 2 own2 own)"
