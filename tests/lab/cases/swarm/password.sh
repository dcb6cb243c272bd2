#!/usr/bin/env bash
# An unfit password does not open a swarm. A fit one keeps a removed node in the mesh, which the status
# reports, until the swarm returns to its certificates.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"

swarm_up 3

scenario 'an unfit password leaves the certificates in force'
set_on_plugin 2 WEAVE_PASSWORD=SECRET
mesh_ready 3
prints true value 2 '{{.mesh.swarm}}'
wait_for 10 prints password-refused code_of_first_warning 1

scenario 'a removed node that has the password is reported, also after a restart'
for number in 1 2 3; do set_on_plugin $number WEAVE_PASSWORD=a-long-enough-password; done
mesh_ready 3
wait_for 20 on 1 grep -qF "$(value 3 '{{.mesh.id}}')" /var/lib/weave/peers-of-swarm-nodes.json
d 1 node rm --force host3 >/dev/null
wait_for 20 has_warning 1 node-removed host3
wait_for 40 on 1 grep -q survivors /var/lib/weave/peers-of-swarm-nodes.json
kill_and_replace_daemon 1
wait_for 20 has_warning 1 node-removed host3
mesh_ready 3

scenario 'without the password, it is shut out'
assert_stops 1 host-cut-off:password --unset password
for number in 1 2; do launch $number --unset password --force >/dev/null; done
for number in 1 2; do wait_for 30 has_connections $number 1; done
prints true value 1 '{{.mesh.swarm}}'
wait_for 20 has_no_warning 1 node-removed
stays $STABLE_SECONDS has_connections 3 0
launch_down
