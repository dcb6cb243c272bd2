#!/usr/bin/env bash
# A machine nested in a container moves between hosts. The tunnel delivers its frames only to the
# host where its MAC address was last seen.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/machine.sh"

mesh_up 3 WEAVE_PASSWORD=secret-password
local_network 3 web 10.40
machine_moves
