#!/usr/bin/env bash
# nginx without a health check loses no request in a scale-down, a rolling update or a drain, whether its clients use a
# virtual IP, a `dnsrr` name or a published port.
# Alone: its tasks, dockerd and the daemon all have to act within the two seconds that Docker allows.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/nginx.sh"
. "$LIB/services.sh"

SERVICES=(balanced direct)

# Like the official image, this one stops listening at its stop signal, and runs a script before it starts.
stock_image() { # N
  nginx_image "$1"
  d "$1" create --name base nginx:alpine >/dev/null
  d "$1" cp -L "$(command -v busybox)" base:/busybox
  d "$1" commit --change 'CMD ["/busybox","sh","-c","/busybox sleep 0.3; exec /nginx"]' \
    --change 'EXPOSE 80' --change 'STOPSIGNAL SIGQUIT' base stock >/dev/null
  d "$1" rm base >/dev/null
}

containers() { d "$1" ps -q -f label=com.docker.swarm.service.name "${@:2}" | wc -l; } # N [FILTERS...]
has_containers() { (($(containers 1 "${@:2}") + $(containers 2 "${@:2}") == $1)); } # COUNT [FILTERS...]
has_settled() { # REPLICAS
  has_containers $((2 * $1)) && has_ready_tasks 1 balanced "$1" && [[ $(lookup 1 client direct | wc -l) == "$1" ]]
}

# Runs a command while the clients send their requests.
assert_loses_nothing() { # CMD...
  local way failures clients=() load=(env TIMEOUT=30 python3 -S "$CLIENTS/http_load.py" "$WORK/stop")
  rm -f "$WORK/stop" "$WORK"/load-*
  for way in "${SERVICES[@]}"; do
    inside 1 client "${load[@]}" "$way" 80 >"$WORK/load-$way" &
    clients+=($!)
  done
  on 1 "${load[@]}" "$UNDERLAY.1" 8080 >"$WORK/load-published" &
  clients+=($!)
  for way in "${SERVICES[@]}" published; do wait_for 10 test -s "$WORK/load-$way"; done

  "$@"
  touch "$WORK/stop"
  wait "${clients[@]}"
  for way in "${SERVICES[@]}" published; do
    echo "figure: $1: $way: $(grep -c failed "$WORK/load-$way" || true) failed of $(tail -n 1 "$WORK/load-$way")"
  done
  failures=$(cd "$WORK" && awk 'FNR <= 4 && /^failed/ {printf "%s %s; ", FILENAME, $0}' load-*)
  [[ -z $failures ]] || fail "$1 lost requests: $failures"
}

scale_down() {
  d 1 service scale -d balanced=2 direct=2 >/dev/null
  wait_for 30 has_settled 2
}

update() { # ORDER
  local name
  for name in "${SERVICES[@]}"; do
    d 1 service update -d --no-resolve-image --update-order "$1" --container-label-add "order=$1" "$name" >/dev/null
  done
  wait_for 60 has_containers 4 -f "label=order=$1"
  wait_for 30 has_settled 2
}
stop_first() { update stop-first; }
start_first() { update start-first; }

drain() {
  d 1 node update --availability drain host2 >/dev/null
  wait_for 30 prints 0 containers 2
  wait_for 30 has_settled 4
}

swarm_up 2 WEAVE_PUBLISH_PORTS=8080
for number in 1 2; do stock_image $number; done
network 1 web --attachable
run 1 client web
create=(service create -d --no-resolve-image --network web --replicas 4 --restart-delay 1s --placement-pref spread=node.id)
d 1 "${create[@]}" --name balanced --container-label works.weave.publish=8080:80 stock >/dev/null
d 1 "${create[@]}" --name direct --endpoint-mode dnsrr stock >/dev/null
wait_for 60 has_settled 4
wait_for 20 on 1 curl -sf -m 3 "http://$UNDERLAY.1:8080"

for step in scale_down stop_first start_first; do
  scenario "${step/_/ }"
  assert_loses_nothing $step
done

scenario drain
# The updates may have left all tasks of a service on one node.
d 1 service scale -d balanced=4 direct=4 >/dev/null
wait_for 60 has_settled 4
assert_loses_nothing drain
