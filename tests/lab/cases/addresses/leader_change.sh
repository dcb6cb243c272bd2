#!/usr/bin/env bash
# A service is removed while the leader that allocated its addresses is down. The former leader
# reclaims them, and keeps those of a service, a pending task and a standalone container.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/addresses.sh"

swarm_up 3
d 1 node promote host2 host3 >/dev/null
all_manage() { [[ $(d 2 node ls --format '{{.ManagerStatus}}' | grep -cE 'Leader|Reachable') == 3 ]]; }
another_leads() { d 2 node ls --format '{{.Hostname}} {{.ManagerStatus}}' | matches -E 'host[23] Leader'; }
wait_for 30 all_manage
wait_for 30 d 3 node ls

network 1 web --ipam-driver "$PLUGIN" --subnet 10.102.0.0/24 --attachable
# Swarm allocates addresses even for tasks that cannot be scheduled.
pending() { # NAME REPLICAS
  d 1 service create -d --no-resolve-image --name "$1" --network web --replicas "$2" \
    --constraint node.role==worker lab >/dev/null
}
has_active() {
  [[ $(ipam 2 '[.ipam.subnets[] | select(.subnet == "10.102.0.0/24").peers[].used_addresses] | add') == "$1" ]]
}
pending removed 10
pending kept 1
run 3 standalone web
wait_for 20 has_active 14

lab poweroff 1
wait_for 60 another_leads
wait_for 60 d 2 service rm removed
no_tasks() { [[ $(on 2 curl -sf --unix-socket /run/docker.sock http://docker/tasks | jq length) == 1 ]]; }
wait_for 60 no_tasks
lab poweron 1
mesh_ready 3
wait_for 30 all_manage
wait_for 70 has_active 3
# An address freed by mistake would stay free until the next snapshot.
stays 3 has_active 3
for number in 1 2 3; do no_conflicts $number || fail "$(ipam $number .ipam.conflicts)"; done
