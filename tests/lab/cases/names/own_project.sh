#!/usr/bin/env bash
# In a swarm, a stack's own service wins over a neighbour's, a given name follows a service to its new
# tasks, and the tasks of a dead Engine leave their name to their successors.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/services.sh"
. "$LIB/owners.sh"

deploy() { # STACK NETWORKS-OF-API
  d 1 stack deploy --detach=true --resolve-image never -c - "$1" >/dev/null <<END
version: "3.8"
services:
  front: {image: lab, networks: [default, web], deploy: {placement: {constraints: [node.hostname == host1]}}}
  api: {image: lab, stop_grace_period: 0s, networks: [$2], deploy: {endpoint_mode: dnsrr, placement: {constraints: [node.hostname == host2]}}}
networks:
  default: {driver: "$PLUGIN"}
  web: {external: true}
END
}
task_address() { address "$1" "$(task_container "$1" "$2")" "$3"; } # N SERVICE NETWORK
front_gets() { # STACK NAME NETWORK
  local expected
  expected=$(task_address 2 "$1_api" "$3") && [[ $expected ]] &&
    prints "$expected" lookup 1 "$(task_container 1 "$1_front")" "$2"
}

swarm_up 2
network 1 web --attachable
run 1 client web

scenario "a stack's own service wins, although the shared network is searched first"
deploy bakery web
deploy zulu default
wait_for 60 front_gets bakery api web
wait_for 60 front_gets zulu api zulu_default
stays 2 front_gets zulu api.weave.local zulu_default

scenario 'a given name follows a service to its next task'
weave 1 dns-add bakery/api -h primary >/dev/null
wait_for 10 front_gets bakery primary web
first=$(task_container 2 bakery_api)
d 1 service update -d --force --no-resolve-image bakery_api >/dev/null
wait_for 60 eval '[[ $(task_container 2 bakery_api) != "$first" ]] && front_gets bakery primary web'
weave 2 dns-remove bakery_api >/dev/null
wait_for 10 is_unresolved primary 1

scenario 'a service that is removed while its Engine is dead leaves its name'
start_shop() { d 1 service create -d --no-resolve-image --name shop --network web --constraint "node.hostname==host$1" lab >/dev/null; }
has_only_task_on() { local task; task=$(task_address "$1" shop web) && [[ $task ]] && name_leads_to tasks.shop "$task" 1; }
start_shop 2
wait_for 60 has_only_task_on 2
lab dockerd 2 kill9
d 1 service rm shop >/dev/null
wait_for 30 is_unresolved tasks.shop 1
start_shop 1
wait_for 60 has_only_task_on 1
assert_eq "$(lookup 1 client shop | wc -l)" 1 'virtual IPs'
lab dockerd 2 start
