#!/usr/bin/env bash
# Changes a swarm of three nodes under 60 requests a second, and prints the requests lost in each step.
# Each request passes Traefik, an API with a replica on every node, and a database on host3, with a new
# connection for the last hop. Also measures the time until a grant holds. Takes about six minutes.
# usage: changes.sh BINARY    a static `weave` binary
#   STEPS='grant revoke port monitoring password disable upgrade'    ROUNDS=9
export LAB=${LAB:-changes} PLUGIN=weave:latest
. "$(dirname "$0")/../tests/lab/lib/hosts.sh"
. "$REPO/benches/lib/compare.sh"
select_binary "$(realpath -e "${1:?usage: changes.sh BINARY}")"
. "$LIB/production.sh"
. "$LIB/nginx.sh"
. "$LIB/registry.sh"
. "$LIB/services.sh"
template=image
export INTERVAL=0.016
ROUNDS=${ROUNDS:-9}
ALLOW=works.weave.allow
lost_any=0

weave() { on "$1" timeout 120 /run/weave/bin/weave "${@:2}"; }
allow() { d 1 service update -d --label-add "$ALLOW=$1" db >/dev/null; } # LIST

# Creates a service that runs nginx with these directives in its only server.
nginx_service() { # NAME DIRECTIVES [ARGS...]
  echo "daemon off; user root; events {} http { access_log off; server { $2 } }" | d 1 config create "$1" - >/dev/null
  d 1 service create -d --no-resolve-image --name "$1" --network web --config "src=$1,target=/etc/nginx/nginx.conf" \
    "${@:3}" nginx:alpine >/dev/null
}

set_up() {
  local number
  lab_up 3
  swarm_make 3
  registry_up
  for number in 1 2 3; do
    on $number cp -r "$REPO/examples" /run/
    nginx_image $number
    program_image $number traefik:v3.7 "$TOOLS/conda/bin/traefik"
    d $number plugin install --grant-all-permissions --alias weave $REGISTRY/weaveworks/net-plugin \
      WEAVE_PUBLISH_PORTS=80 WEAVE_PASSWORD=the-first-password >/dev/null
  done
  prometheus_image 1
  push_next_build
  mesh_ready 3
  for number in 1 2 3; do wait_for 40 plugin_known_to_swarm $number; done

  network 1 web --internal --attachable --ipam-driver "$PLUGIN" -o works.weave.catalog=traefik.
  nginx_service db 'return 200 row;' --constraint node.hostname==host3 --label "$ALLOW=api:80"
  wait_for 60 has_running_tasks db 1
  nginx_service api 'location / { proxy_pass http://db; }' --mode global --container-label traefik.enable=true \
    --container-label 'traefik.http.routers.shop.rule=Host(`shop.example.com`)' \
    --container-label traefik.http.services.shop.loadbalancer.server.port=80
  wait_for 60 has_running_tasks api 3
  d 1 service create -d --no-resolve-image --name traefik --network web --mode global \
    --mount type=bind,src=/run/weave/catalog/web,dst=/catalog,readonly \
    --container-label works.weave.publish=80 --container-label works.weave.egress=none traefik:v3.7 \
    --providers.docker.endpoint=unix:///catalog/docker.sock --providers.providersthrottleduration=200ms \
    --entrypoints.web.address=:80 --global.checknewversion=false >/dev/null
  run 2 job web
  for number in 1 2 3; do
    wait_for 60 router curl -sf --noproxy '*' --max-time 5 -H 'Host: shop.example.com' $UNDERLAY.$number
  done
}

step_grant() { allow 'api:80, job:80'; }
step_revoke() { allow api:80; }
step_port() { for number in 1 2 3; do weave "$number" launch --publish-ports 80,443,25432; done; }
step_password() { weave 1 password --change --yes; }
step_upgrade() { for number in 1 2 3; do weave "$number" upgrade; done; }

step_monitoring() {
  on 1 docker stack deploy -d --resolve-image never -c /run/examples/production/monitoring/stack.yaml monitoring
  wait_for 90 prints '3 weave:up' scraped_targets
}

step_disable() {
  d 2 plugin disable -f weave
  pause 8
  d 2 plugin enable weave
  mesh_ready 3
}

measure() { # STEP
  # A load balancer takes a node out while its plugin is disabled.
  local hosts=(1 2 3)
  [[ $1 != disable ]] || hosts=(1 3)

  DURATIONS=1 visit 5 "${hosts[@]}"
  pause 2
  "step_$1" >"$WORK/step.log" 2>&1 || fail "the step $1 has failed: $(cat "$WORK/step.log")"
  pause 6
  leave
  awk -v step="$1" '$2 != "ok" {lost++} $NF > 1 {slow++} $NF > longest {longest = $NF} !first || $1 < first {first = $1} $1 > last {last = $1}
    END {printf "%-12s %8d %6.0f %6d %9d %10.2f\n", step, NR, NR / (last - first), lost, slow, longest; exit lost > 0}' "$requests" || lost_any=1
}

# Prints the milliseconds from the request for a grant until a client on another node has connected.
grant_time() {
  local version
  step_revoke
  pause 1
  version=$(d 1 service inspect -f '{{.Version.Index}}' db)
  d 1 service inspect -f '{{json .Spec}}' db | jq --arg key $ALLOW '.Labels[$key] = "api:80, job:80"' >"$WORK/spec.json"
  inside 2 job python3 -S "$REPO/benches/lib/first_connection.py" "$(vip db)" 80 >"$WORK/connected" &
  pause 1
  on 1 bash -c 'echo "${EPOCHREALTIME/,/.}"; curl -sf --unix-socket /run/docker.sock -H "Content-Type: application/json" \
    -d "@$0" -o /dev/null "http://docker/services/db/update?version=$1"' "$WORK/spec.json" "$version" >"$WORK/requested"
  wait $!
  paste "$WORK"/{connected,requested} | awk '{printf "%d\n", ($1 - $2) * 1000}'
}

grant_row() { # SERVICES
  local round
  for ((round = 0; round < ROUNDS; round++)); do grant_time; done >"$WORK/samples"
  printf 'a grant holds with %d services: median %s ms, at most %s ms\n' "$1" "$(median <"$WORK/samples")" "$(sort -n "$WORK/samples" | tail -n 1)"
}

lab down
set_up
printf '%-12s %8s %6s %6s %9s %10s\n' step requests 'per s' lost 'over 1 s' 'longest, s'
for step in ${STEPS:-grant revoke port monitoring password disable upgrade}; do measure "$step"; done

d 1 stack rm monitoring >/dev/null 2>&1 || true
grant_row 3
many_services 1 "$(d 1 network inspect -f '{{.Id}}' web)" 97
d 1 service ls -q -f name=more | while read -r id; do d 1 service update -d --label-add "$ALLOW=api:80, job:80" "$id" >/dev/null </dev/null; done
grant_row 100

lab down
exit $lost_any
