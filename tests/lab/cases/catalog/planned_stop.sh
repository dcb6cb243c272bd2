#!/usr/bin/env bash
# Clients have moved to other replicas before a daemon that stops on request ends its traffic.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/catalog.sh"
. "$LIB/services.sh"

listed_count() { api 1 /containers/json | jq length; }
has_moved() { prints 1 listed_count && has_no_rule_for 1 client "$remote"; }

swarm_up 2
network 1 web --attachable -o "$CATALOG=traefik."
vip_service api web 2 --replicas-max-per-node 1 --container-label traefik.enable=true
run 1 client web
wait_for 60 prints 2 listed_count
wait_for 30 has_answers 1 client "$(vip api)" 30 2
remote=$(address 2 "$(task_container 2 api)" web)

scenario 'they have moved when the plugin has stopped, and return with it'
lab plugin 2 disable -f
has_moved
stays 3 prints 1 listed_count
lab plugin 2 enable
wait_for 60 prints 2 listed_count
wait_for 30 has_answers 1 client "$(vip api)" 30 2
