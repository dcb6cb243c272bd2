#!/usr/bin/env bash
# In a swarm, peers and their data path addresses are discovered from the engines.
. "$(dirname "$0")/../../lib/hosts.sh"

data=10.77.0
joins() { # N
  d "$1" swarm join --data-path-addr "$data.$1" --token "$(d 1 swarm join-token -q worker)" $UNDERLAY.1:2377 >/dev/null
}
# Checks the data path addresses that host N uses for its peers.
frames_go_to() { # N ADDRESS...
  [[ $(value "$1" '{{range .transports}}{{.address}}{{"\n"}}{{end}}' | awk NF | sort | paste -sd' ') == "${*:2}" ]]
}

lab_up 3
for number in 1 2 3; do on $number ip addr add $data.$number/24 dev eth0; done
d 1 swarm init --advertise-addr $UNDERLAY.1 --data-path-addr $data.1 >/dev/null
for number in 2 3; do joins $number; done
lab plugin all install
mesh_ready 3
wait_for 10 frames_go_to 1 $data.2 $data.3
wait_for 10 frames_go_to 2 $data.1 $data.3

# A host joins the swarm while its plugin is already running.
d 3 swarm leave >/dev/null
lab dockerd 3 restart
joins 3
# The plugin restarts to change its scope.
wait_for 30 has_scope 3 global
mesh_ready 3
recovers 10 frames_go_to 1 $data.2 $data.3
# Restart only the plugin. The engine does not repeat its discovery notifications.
kill_plugin 2
wait_for 15 has_connections 2 2
recovers 10 frames_go_to 1 $data.2 $data.3
