#!/usr/bin/env bash
# The only manager of a swarm without a password loses its disk, and its worker joins a new swarm on
# that machine. The former manager's addresses return without an operator.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/addresses.sh"
. "$LIB/launch.sh"

starts_static() { d 1 run --rm --network weave --ip 10.40.0.2 lab true; }

lab_up 2
swarm_make 2
for number in 1 2; do launch $number >/dev/null; done
mesh_ready 2
wait_for 20 starts_static
wait_for 20 d 2 run --rm --network weave lab true

disk=$(disk_of 1)
lab poweroff 1
wait_for 20 on 2 grep -qF "$UNDERLAY.1" /var/lib/weave/rebuilt-hosts.json
rm -rf "${disk:?}/weave" "${disk:?}"/docker/{swarm,network,containers,plugins}
lab poweron 1
# This tells the worker the new MAC address.
wait_for 20 on 1 ping -c 1 -W 2 $UNDERLAY.2
d 1 swarm init --advertise-addr $UNDERLAY.1 >/dev/null
d 2 swarm leave >/dev/null
swarm_join 2
launch 1 >/dev/null

wait_for 60 starts_static
for number in 1 2; do wait_for 20 nothing_lost $number; done
launch_down
