#!/usr/bin/env bash
# A machine nested in a container moves between hosts. Its frames go only to the host where its MAC
# address was last seen.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/machine.sh"

trust_underlay
mesh_up 3
local_network 3 web 10.40
machine_moves
