#!/usr/bin/env bash
# Swarm authentication works with Docker's data root on a separate mount, while the only manager is
# locked, and when all daemons restart during that time.
. "$(dirname "$0")/../../lib/hosts.sh"

state_is() { [[ $(d "$1" info -f '{{.Swarm.LocalNodeState}}') == "$2" ]]; } # N STATE

lab_up 3
# The template's plugin is in the previous data root.
lab plugin 3 create
on 3 sh -c 'mkdir /var/lib/disk && mount --bind /var/lib/disk /srv'
lab dockerd 3 restart --data-root /srv/docker

d 1 swarm init --autolock --advertise-addr $UNDERLAY.1 >/dev/null
key=$(d 1 swarm unlock-key -q)
for number in 2 3; do swarm_join "$number"; done
lab plugin all install "WEAVE_PEERS=$(peer_list 3)"
for number in 1 2; do wait_for 40 plugin_known_to_swarm "$number"; done
mesh_ready 3

network 1 web --attachable --subnet 10.41.0.0/16
run 2 c2 web
lab dockerd 1 kill9
lab dockerd 1 start
wait_for 20 state_is 1 locked
mesh_ready 3
for number in 1 2 3; do kill_plugin "$number"; done
sleep 1
mesh_ready 3
state_is 1 locked || fail 'the manager is not locked any more'

echo "$key" | on 1 docker swarm unlock
wait_for 40 plugin_known_to_swarm 1
# Swarm drops requests from a node that is re-registering, and the engine gives up after 20 s.
joins() { d 1 rm -f c1; run 1 c1 web; }
wait_for 60 joins
wait_for 20 reaches 1 c1 "$(address 2 c2 web)"
