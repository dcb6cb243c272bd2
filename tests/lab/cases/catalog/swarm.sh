#!/usr/bin/env bash
# The real Traefik, as a swarm service, reaches a task at its fixed address wherever that runs.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/fixed_ip.sh"
. "$LIB/catalog.sh"

swarm_up 3
traefik_image 3
for number in 1 2; do site_image $number; done
lab plugin 1 disable -f
lab plugin 1 set WEAVE_PUBLISH_PORTS=80
lab plugin 1 enable
network 1 web --ipam-driver "$PLUGIN" --subnet 10.90.0.0/24 --ip-range 10.90.0.128/25 -o "$CATALOG=traefik."

scenario 'a manager without tasks lists those of a worker'
d 1 service create -d --no-resolve-image --name shop --network web --constraint node.hostname==host2 \
  --hostname 'on-{{.Node.Hostname}}' --container-label "$FIXED=10.90.0.11" --container-label traefik.enable=true \
  --container-label 'traefik.http.routers.shop.rule=Host(`shop.example.com`)' \
  --container-label traefik.http.services.shop.loadbalancer.server.port=80 nginx:alpine >/dev/null
listed_addresses() { api 1 /containers/json | jq -r '.[].NetworkSettings.Networks.web.IPAddress'; }
wait_for 60 prints 10.90.0.11 listed_addresses

scenario 'Traefik runs on a worker that gets the network only with it'
d 1 service create -d --no-resolve-image --name traefik --network web --constraint node.hostname==host3 \
  --container-label "$PUBLISH=80" --mount "$TRAEFIK_MOUNT" --mount "type=bind,src=${SOCKET%/*},dst=/catalog,readonly" \
  traefik:v3.7 --entrypoints.web.address=:80 --providers.docker.endpoint=unix:///catalog/docker.sock >/dev/null
wait_for 60 is_served_by shop on-host2
d 1 service ps --no-trunc traefik

scenario 'the task moves'
move shop 1
wait_for 60 is_served_by shop on-host1
assert_eq "$(listed_addresses)" 10.90.0.11
