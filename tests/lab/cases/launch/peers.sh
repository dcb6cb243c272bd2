#!/usr/bin/env bash
# Peer management: discovery on and off, connect, replace and forget at run time, the peers file,
# and persistence.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$(dirname "$0")/../../lib/launch.sh"
trust_underlay

targets() { weave "$1" status targets --json | jq -r '[.[].target] | sort | join(" ")'; }
has_targets() { [[ $(targets "$1") == "$2" ]]; }

# Hosts 1 and 3 discover each other through host 2, and stay connected without it.
lab_up 3
launch 1 $UNDERLAY.2 >/dev/null
launch 2 >/dev/null
launch 3 $UNDERLAY.2 >/dev/null
admit 2 1 3
mesh_ready 3
for number in 1 3; do plain $number c$number; done
one=$(weave 1 attach 10.99.1.1/24 c1)
three=$(weave 3 attach 10.99.1.3/24 c3)
wait_for 5 reaches 1 c1 "$three"
weave 2 stop
wait_for 5 has_connections 1 1
reaches 1 c1 "$three"

# Connect, replace, forget.
weave 1 connect $UNDERLAY.3
assert_eq "$(targets 1)" "$UNDERLAY.2 $UNDERLAY.3"
weave 1 connect --replace $UNDERLAY.3
wait_for 5 has_targets 1 $UNDERLAY.3
weave 1 connect $UNDERLAY.9:7000
weave 1 forget $UNDERLAY.3
wait_for 5 has_targets 1 $UNDERLAY.9:7000
# Forgetting an unknown target prints a hint.
assert_contains "$(weave 1 forget $UNDERLAY.77 2>&1)" 'weave status hosts'

# Targets persist across a crash and a relaunch, unless launch is given new peers.
kill_daemon 1
wait_for 20 has_targets 1 $UNDERLAY.9:7000
weave 1 stop
launch 1 --resume >/dev/null
assert_eq "$(targets 1)" $UNDERLAY.9:7000
weave 1 stop
launch 1 $UNDERLAY.2 $UNDERLAY.3 >/dev/null
assert_eq "$(targets 1)" "$UNDERLAY.2 $UNDERLAY.3"

# The peers file is reloaded at run time.
on 1 sh -c "printf '\357\273\277# B\374ro\r\n$UNDERLAY.8, # a remark\n' >/var/lib/weave/peers"
wait_for 5 has_targets 1 "$UNDERLAY.2 $UNDERLAY.3 $UNDERLAY.8"
on 1 sh -c "echo nonsense:x >/var/lib/weave/peers"
complains() { weave 1 status | matches 'nonsense:x'; }
wait_for 5 complains
assert_eq "$(targets 1)" "$UNDERLAY.2 $UNDERLAY.3 $UNDERLAY.8"
on 1 sh -c "seq -f 127.0.0.1:%g 1025 >/var/lib/weave/peers"
wait_for 5 has_warning 1 setting-invalid 'at most 1,024 hosts'
assert_eq "$(targets 1)" "$UNDERLAY.2 $UNDERLAY.3 $UNDERLAY.8"
on 1 rm /var/lib/weave/peers
wait_for 5 has_targets 1 "$UNDERLAY.2 $UNDERLAY.3"
launch_down

# Without discovery, hosts connect only to configured peers, and IPAM consensus runs through host 2.
launch 2 --no-discovery --plugin=false --proxy=false >/dev/null
wait_for 5 on 2 test ! -e /run/docker/plugins/weavemesh.sock
on 2 test ! -e /run/weave/weave.sock
launch 1 --no-discovery --ipalloc-init consensus=3 $UNDERLAY.2 >/dev/null
launch 3 --no-discovery --ipalloc-init consensus=3 $UNDERLAY.2 >/dev/null
admit 2 1 3
wait_for 15 has_connections 2 2
wait_for 8 weave 1 prime
assert_eq "$(connections 1) $(connections 3)" '1 1' connections
for number in 1 3; do plain $number c$number; done
one=$(weave 1 attach c1) three=$(weave 3 attach c3)
wait_for 10 reaches 1 c1 "$three"
reaches 3 c3 "$one"
assert_eq "$(report 1 | jq '[.mesh.peers[] | select(.reachable)] | length')" 3 'reachable peers'
# Frames still take the direct path and survive the loss of host 2. Gossip needs a new connection.
assert_contains "$(weave 1 status peers)" 'via host2'
wait_for 20 uses_transport 1 3 vxlan
wait_for 20 uses_transport 3 1 vxlan
weave 2 stop
wait_for 10 has_connections 1 0
stays 2 reaches 1 c1 "$three"
assert_contains "$(weave 1 status | grep Hosts:)" '(1 reachable)'
weave 1 connect $UNDERLAY.3
wait_for 10 has_connections 1 1
reaches 3 c3 "$one"
launch_down
