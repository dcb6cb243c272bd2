#!/usr/bin/env bash
# A host configured with one peer discovers all others. Peers that stop, lose power or are
# partitioned are disconnected, and reconnect automatically.
. "$(dirname "$0")/../../lib/hosts.sh"

assert_rejoins() { mesh_ready 4; recovers 15 has_connections 4 3; }

lab_up 4
for number in 1 2 3 4; do lab plugin $number install WEAVE_PEERS=$UNDERLAY.1; done
admit 1 2 3 4
mesh_ready 4

lab poweroff 4
for number in 1 2 3; do wait_for 6 has_connections $number 2; done
lab poweron 4
assert_rejoins

# Disable the plugin, because the supervisor would restart a killed daemon before we could observe
# it.
lab plugin 4 disable -f
for number in 1 2 3; do wait_for 1 has_connections $number 2; done
lab plugin 4 enable
assert_rejoins

lab cut 4
for number in 1 2 3; do wait_for 6 has_connections $number 2; done
lab heal 4
assert_rejoins
