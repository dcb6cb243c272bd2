#!/usr/bin/env bash
# Joining and leaving a swarm: no network gets the outdated scope, containers on local networks stay
# connected, and status warns beforehand about the attachable ones, which Docker disconnects.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/proxy.sh"

endpoint() { d 1 inspect -f "{{with index .NetworkSettings.Networks \"$2\"}}{{.EndpointID}}{{end}}" "$1"; }
is_disconnected() { local id; id=$(endpoint "$1" "$2") && [[ -z $id ]]; } # CONTAINER NETWORK
scope_of() { d 1 network inspect -f '{{.Scope}}' "$1"; }

launch_up 1
network 1 compose --attachable --subnet 10.7.0.0/16
run 1 plain weave
p 1 run -d --name cidr -e WEAVE_CIDR=net:10.33.1.0/24 lab >/dev/null
run 1 db compose
before=$(endpoint plain weave)$(endpoint cidr weave-10.33.1.0-24)

d 1 swarm init --advertise-addr $UNDERLAY.1 >/dev/null
wait_for 40 network 1 shared --attachable
assert_eq "$(scope_of shared)" swarm "scope of a network created right after swarm init"
wait_for 20 has_warning 1 network-attachable "recreate compose without --attachable"
wait_for 40 d 1 run --rm --network shared lab true
run 1 visitor shared

d 1 swarm leave --force >/dev/null
wait_for 40 network 1 shared --subnet 10.8.0.0/16
assert_eq "$(scope_of shared)" local "scope of a network created right after swarm leave"
assert_eq "$(endpoint plain weave)$(endpoint cidr weave-10.33.1.0-24)" "$before" endpoints
wait_for 20 is_disconnected db compose
d 1 network connect compose db
d 1 network connect shared visitor
wait_for 20 has_no_warning 1 network-attachable "swarm leave"

d 1 rm -f plain cidr db visitor >/dev/null
d 1 network rm compose shared >/dev/null
launch_down
