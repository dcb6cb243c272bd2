#!/usr/bin/env bash
# Without a list of hosts, `weave launch` reports on the nodes that it discovers in its swarm.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"
template=image

lab_up 3
swarm_make 3
launch 1 --password correct-horse >/dev/null

assert_exit 1 'has not joined the mesh' launch 2

# By now, host1 may limit the rate of host2's handshakes.
assert_exit 1 'has not joined the mesh' launch 2 --password another-long-one

# Another node with the same wrong password does not make up for the first.
d 1 node promote host3 >/dev/null
wait_for 30 d 3 node ls
assert_exit 1 'rejected' launch 3 --password another-long-one

weave 3 reset --yes --force >/dev/null
assert_exit 0 'connected to host1' launch 2 --password correct-horse
launch_down
