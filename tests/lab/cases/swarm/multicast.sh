#!/usr/bin/env bash
# Multicast on a swarm network, enabled per network or for all networks with WEAVE_MULTICAST.
. "$(dirname "$0")/../../lib/hosts.sh"

swarm_up 2
network 1 cast --attachable --opt works.weave.multicast=true
network 1 plain --attachable
multicast_route() { d "$1" exec "$2" /usr/bin/ip route show | matches -E '^(multicast )?224\.0\.0\.0/4'; }
run 2 c2 cast
multicast_route 2 c2
run 2 p2 plain
assert_omits 224.0.0.0/4 d 2 exec p2 /usr/bin/ip route show
d 2 rm -f c2 p2 >/dev/null

lab plugin 2 disable -f
lab plugin 2 set WEAVE_MULTICAST=1
lab plugin 2 enable
wait_for 40 plugin_known_to_swarm 2
run 2 c2 plain
multicast_route 2 c2
