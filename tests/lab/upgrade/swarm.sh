# A deployment in a swarm of three hosts, which `docker plugin upgrade` upgrades from a registry. It has
# the functions of standalone.sh. The servers run on host 2, so that each version is a client of the other.
# shellcheck shell=bash

REGISTRY=$UNDERLAY.1:5000
FIXED_ADDRESS=10.90.0.11

# Pushes the previous version as `latest`, and the new one as `next`.
push_versions() {
  local previous=$WORK/previous
  install -D "$OLD" "$previous/rootfs/weave"
  # The binary has its own manifest.
  quietly weave 1 setup
  d 1 plugin inspect -f '{{json .Config}}' "$PLUGIN" | jq 'del(.rootfs)' >"$previous/config.json"
  remove_plugin 1

  lab registry
  on 1 env BUNDLE="$previous" "$REPO/rootfs-build/push.sh" $REGISTRY "$PLUGIN" >/dev/null
  on 1 env BUNDLE="$BUNDLE" "$REPO/rootfs-build/push.sh" $REGISTRY "${PLUGIN%:*}:next" >/dev/null
  rm -rf "${previous:?}"
}

deploy() { # [PASSWORD]
  local number
  lab_up 3
  swarm_make 3
  push_versions
  PLUGIN=$REGISTRY/$PLUGIN
  for number in 1 2 3; do
    d "$number" plugin install --grant-all-permissions "$PLUGIN" WEAVE_PUBLISH_PORTS=8080 WEAVE_DNS=true \
      "WEAVE_PASSWORD=${1:-}" >/dev/null
  done
  mesh_ready 3
  for number in 1 2 3; do
    assert_runs_its_program "$number"
    wait_for 40 plugin_known_to_swarm "$number"
  done

  ipam_network 1 web --attachable --subnet 10.90.0.0/24 --ip-range 10.90.0.128/25 -o "$CATALOG=traefik."
  ipam_network 1 named --ipam-opt works.weave.network=named
  create_service probe --mode global --network named lab
  wait_for 60 has_running_tasks probe 3
  create_service site --mode global --container-label traefik.enable=true lab answer 0
  create_service front --constraint node.hostname==host2 --container-label "$PUBLISH=8080:80" \
    --container-label works.weave.fixed-ip=$FIXED_ADDRESS lab socat TCP-LISTEN:80,fork,reuseaddr 'SYSTEM:read line; echo front'
  create_service db --constraint node.hostname==host2 --container-label "$ALLOW=probe:80" lab answer 0
  create_service growing --replicas 0 --network named lab
  for number in 1 2 3; do
    quietly weave "$number" dns-add "203.0.113.$number" -h "added$number"
    reserve "$number" "kept$number" 10.90.0.0/24
  done
  wait_for_containers
}

create_service() { # NAME ARGS...
  d 1 service create -d --no-resolve-image --restart-delay 2s --name "$1" --network web "${@:2}" >/dev/null
}

upgrade() { # N
  d "$1" plugin disable -f "$PLUGIN" >/dev/null
  d "$1" plugin upgrade --skip-remote-check --grant-all-permissions "$PLUGIN" "${PLUGIN%:*}:next" >/dev/null
  d "$1" plugin enable "$PLUGIN" >/dev/null
  programs[$1]=$WEAVE
  wait_for 10 daemon_responds "$1"
  assert_runs_its_program "$1"
}

CLIENT_NETWORK=web
client_on() { task_container "$1" probe; } # N
client_address() { address "$1" "$(client_on "$1")" $CLIENT_NETWORK; } # N

# Prints the processes and addresses of the tasks that an upgrade must not disturb, and the virtual IPs.
running_containers() {
  local number
  for number in 1 2 3; do
    d "$number" inspect -f '{{.Name}} {{.State.Pid}} {{.NetworkSettings.Networks.web.IPAddress}}' \
      "$(client_on "$number")" "$(task_container "$number" site)"
  done
  virtual_ips
}

# Prints `swarm ADDRESS` for each virtual IP.
virtual_ips() {
  d 1 service inspect -f '{{range .Endpoint.VirtualIPs}}swarm {{.Addr}}{{"\n"}}{{end}}' probe site front db growing |
    sed '/^$/d; s|/.*||'
}

# Counts containers, because swarm lists the tasks from before a reboot as running for a while.
has_containers() { # SERVICE COUNT
  local number
  for number in 1 2 3; do
    d "$number" ps -q -f "label=com.docker.swarm.service.name=$1"
  done | wc -l | matches -x "$2"
}

wait_for_containers() {
  wait_for 90 has_containers probe 3
  wait_for 60 has_containers site 3
  wait_for 60 has_containers front 1
  wait_for 60 has_containers db 1
}

lists_the_sites() { [[ $(listed "$1") =~ ^(site\.[^ ]+ ?){3}$ ]]; } # N

# Asserts that names, virtual IPs, published ports, the catalog and policy work on all hosts.
assert_serves() {
  local number probe db sites
  assert_eq "$(address 2 "$(task_container 2 front)" web)" $FIXED_ADDRESS 'the fixed address'
  db=$(address 2 "$(task_container 2 db)" web)
  sites=$(for number in 1 2 3; do address "$number" "$(task_container "$number" site)" web; done | sort)
  for number in 1 2 3; do
    probe=$(client_on "$number")
    wait_for 20 prints "$(vip site)" lookup "$number" "$probe" site
    wait_for 20 prints "$sites" lookup "$number" "$probe" tasks.site
    wait_for 10 prints "203.0.113.$number" weave "$(next_host "$number")" dns-lookup "added$number"
    wait_for 30 has_answers "$number" "$probe" "$(vip site)" 40 3
    wait_for 20 prints front response_at "$number" 8080
    wait_for 20 lists_the_sites "$number"

    assert_allowed "$number" "$probe" tcp "$(vip db)" 80
    assert_allowed "$number" "$probe" tcp "$db" 80
    TIMEOUT=0.5 assert_denied "$number" "$(task_container "$number" site)" tcp "$db" 80
  done
}

# Starts three further tasks, which every host must reach.
assert_grows() { # STEP, which counts from 1
  local number new probe
  d 1 service scale -d "growing=$((3 * $1))" >/dev/null
  wait_for 90 has_containers growing $((3 * $1))
  all_addresses 3 named >"$WORK/addresses"
  for number in 1 2 3; do
    probe=$(client_on "$number")
    while read -r _ new; do wait_for 10 reaches "$number" "$probe" "$new"; done <"$WORK/addresses"
  done

  assert_no_conflicts
  { all_addresses 3 web; reserved_addresses; virtual_ips; } >>"$WORK/addresses"
  # Eleven addresses of the first tasks, seven virtual IPs, three reservations, and two for each new task.
  assert_unique "$WORK/addresses" $((11 + 7 + 3 + 6 * $1))
}
