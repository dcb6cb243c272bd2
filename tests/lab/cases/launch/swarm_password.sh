#!/usr/bin/env bash
# Without a list of hosts, `weave launch` reports on the nodes that it discovers in its swarm.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"

lab_up 2
swarm_make 2
launch 1 --password choose-a-long-one >/dev/null

assert_exit 1 'has not joined the mesh' launch 2
assert_exit 0 'connected to host1' launch 2 --password choose-a-long-one
launch_down
