#!/usr/bin/env bash
# With a password, a host that is removed from the swarm stays in the mesh. It keeps its IP ranges,
# and the manager forgets the removal.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/addresses.sh"

swarm_up 2 WEAVE_PASSWORD=a-long-test-password
for number in 1 2; do wait_for 10 weave $number ipam allocate "weave:$number"; done
is_listed() { on 1 grep -qF "$UNDERLAY.2" "/var/lib/weave/$1.json"; } # DOCUMENT
is_unlisted() { omits "$UNDERLAY.2" on 1 cat "/var/lib/weave/$1.json"; } # DOCUMENT
wait_for 30 is_listed swarm-nodes
node=$(d 1 node inspect -f '{{.ID}}' host2)
wait_for 10 on 1 grep -qF "$node" /var/lib/weave/peers-of-swarm-nodes.json

# The plugin restarts to change its scope. That must be over, however long it takes.
d 2 swarm leave >/dev/null
wait_for 30 has_scope 2 local
mesh_ready 2

d 1 node rm -f host2 >/dev/null
wait_for 10 is_unlisted swarm-nodes
is_forgotten() { omits "$node" on 1 cat /var/lib/weave/peers-of-swarm-nodes.json; }
wait_for 40 is_forgotten
owns_something 1 2 || fail 'host2 was evicted'
