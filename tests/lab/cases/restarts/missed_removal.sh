#!/usr/bin/env bash
# A network that is removed while the plugin is disabled loses its devices soon after the plugin
# returns. Another network without containers keeps them.
. "$(dirname "$0")/../../lib/hosts.sh"

count_bridges() { links_in_weave_namespace 1 | grep -c '^br-'; }

mesh_up 1
network 1 removed --subnet 10.40.0.0/16
network 1 kept --subnet 10.41.0.0/16
wait_for 5 prints 2 count_bridges

lab plugin 1 disable -f
d 1 network rm removed >/dev/null
lab plugin 1 enable
recovers 5 prints 1 count_bridges
d 1 run --rm --network kept lab true
