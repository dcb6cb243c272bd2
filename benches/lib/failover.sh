# The parts of recovery.sh about a service with replicas on hosts 2 and 3, whose clients are on host 1.
# shellcheck shell=bash

CATALOG_SOCKET=/run/weave/catalog/web/docker.sock
SERVER=(lab socat 'TCP4-LISTEN:80,fork,reuseaddr,backlog=64' /dev/null)
NETWORK=(--subnet 10.80.0.0/16 -o works.weave.catalog=site.)
OVERLAY="name on Docker's overlay"
# The container on host 1 from which each way in is tried, and its target.
declare -A ways

listed_replicas() { on 1 curl -sf --unix-socket $CATALOG_SOCKET http://docker/containers/json | jq length; }

standalone_replicas() { # SETTING...
  local number
  lab down
  mesh_up 3 WEAVE_PUBLISH_PORTS=8080 "$@"
  for number in 1 2 3; do network $number web "${NETWORK[@]}" --ipam-driver "$PLUGIN"; done
  run 1 client web
  for number in 2 3; do
    d $number run -d --name site --network web --label site.listed=true \
      --label works.weave.publish=8080:80 "${SERVER[@]}" >/dev/null
  done
  ways=([name]='client site:80' [catalog]="client $CATALOG_SOCKET" ['published port']="- $UNDERLAY.1:8080")
}

swarm_replicas() { # SETTING...
  local create=(service create -d --no-resolve-image --mode global --constraint node.role==worker)
  lab down
  swarm_up 3 "$@"
  d 1 network create -d overlay --attachable overlay >/dev/null
  network 1 web "${NETWORK[@]}" --attachable
  run 1 client web
  run 1 baseline overlay
  d 1 "${create[@]}" --name site --network web --container-label site.listed=true "${SERVER[@]}" >/dev/null
  d 1 "${create[@]}" --name plain --network overlay --endpoint-mode dnsrr "${SERVER[@]}" >/dev/null
  d 1 "${create[@]}" --name direct --network web --endpoint-mode dnsrr "${SERVER[@]}" >/dev/null
  wait_for 60 has_running_tasks plain 2
  wait_for 60 has_running_tasks direct 2
  ways=(['virtual IP']="client $(vip site):80" [dnsrr]='client direct:80' ["$OVERLAY"]='baseline plain:80')
}

start_clients() {
  local way container target enter
  wait_for 60 prints 2 listed_replicas
  rm -f "$WORK/stop"
  attempt_pids=()
  for way in "${!ways[@]}"; do
    read -r container target <<<"${ways[$way]}"
    enter=(inside 1 "$container")
    [[ $container != - ]] || enter=(on 1)
    "${enter[@]}" python3 -SI "$REPO/benches/lib/failover.py" "$WORK/stop" "$target" >"$WORK/last $way" &
    attempt_pids+=($!)
  done
}

stop_clients() {
  touch "$WORK/stop"
  wait "${attempt_pids[@]}"
}

# Prints for how long new connections fail after host 3 has gone silent.
cut_rounds() { # TITLE LIMIT-MS [CMD...]: CMD runs before each cut
  local round way cut last limit
  rm -f "$WORK"/samples\ *
  for ((round = 0; round < ROUNDS; round++)); do
    wait_for_preferred_transports
    start_clients
    "${@:3}"
    pause "3.$((RANDOM % 10))"
    lab cut 3
    cut=$(now_ms)
    pause 8
    [[ ! -v 'ways[catalog]' ]] || wait_for 40 prints 1 listed_replicas
    stop_clients
    for way in "${!ways[@]}"; do
      read -r last _ <"$WORK/last $way"
      echo $((last > cut ? last - cut : 0)) >>"$WORK/samples $way"
    done
    lab heal 3
    mesh_ready 3
  done

  for way in "${!ways[@]}"; do
    limit=$2
    [[ $way != "$OVERLAY" ]] || limit=''
    # A `dnsrr` name may take a fifth of the overlay's time.
    [[ $way != dnsrr || -z $limit ]] || limit=$(median <"$WORK/samples $OVERLAY" | awk '{print int($1 / 5)}')
    print_row "  $1: $way" "$limit" "$WORK/samples $way"
  done
}

failover() {
  local build limit=1000 kind
  for build in "$binary" ${other:+"$other"}; do
    echo "new connections of $build fail"
    select_binary "$build"
    for kind in standalone swarm; do
      "${kind}_replicas" WEAVE_PASSWORD=a-long-enough-password WEAVE_TRUSTED_SUBNETS="$UNDERLAY.0/24"
      cut_rounds VXLAN "$limit"
      "${kind}_replicas" WEAVE_PASSWORD=a-long-enough-password
      cut_rounds tunnel "$limit"
    done
    limit=''
  done
  select_binary "$binary"
}

suspicion_count() { weave 1 logs | grep -c 'avoiding its replicas' || true; }

count_suspicions() { # WHAT
  local before
  before=$(suspicion_count)
  TIMEOUT=20 start_clients
  pause $((${MINUTES:-10} * 60))
  stop_clients
  printf '%-44s %s wrong suspicions, %s failed connections\n' "$1" $(($(suspicion_count) - before)) \
    "$(cat "$WORK"/last\ * | awk '{sum += $2} END {print sum}')"
}

suspicions() {
  local number
  standalone_replicas WEAVE_PASSWORD=a-long-enough-password
  rm -f "$WORK"/last\ *

  for number in {1..8}; do d 3 run -d --name "busy$number" --network none lab sh -c 'while :; do :; done' >/dev/null; done
  count_suspicions 'eight busy containers'
  d 3 rm -f busy{1..8} >/dev/null

  on 3 tc qdisc add dev eth0 root tbf rate 20mbit burst 32k latency 200ms
  d 1 exec -d client socat -u TCP4-LISTEN:81 /dev/null
  d 3 run -d --name stream --network web lab socat -u /dev/zero "TCP4:$(address 1 client web):81,retry=10" >/dev/null
  count_suspicions 'a saturated link of 20 Mb/s'
  d 3 rm -f stream >/dev/null

  on 3 tc qdisc replace dev eth0 root netem delay 100ms loss 2%
  count_suspicions '100 ms and 2 % loss'
}
