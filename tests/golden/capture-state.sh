#!/usr/bin/env bash
# Captures the state that the bundle in BUNDLE (default: plugin/) writes, as state/NAME. The host is a
# standalone one that is paired or has a password, or the manager of a swarm that has only the plugin.
# Needs root. README.md describes the files of a capture.
# shellcheck disable=SC2046,SC2086 # As in the lab, addresses and lists are left unquoted.
usage='usage: capture-state.sh NAME paired|password|swarm'
name=${1:?$usage} mode=${2:?$usage}
export LAB=${LAB:-golden}
. "$(dirname "$0")/../lab/lib/names.sh"
. "$LIB/addresses.sh"
. "$LIB/catalog.sh"
. "$LIB/registry.sh"
into=$REPO/tests/golden/state/$name
draft=$WORK/capture
[[ $mode =~ ^(paired|password|swarm)$ ]] || fail "$usage"
[[ ! -e $into ]] || fail "$into exists, and captures must not change"

# Waits until a state file of host 1 has the text.
stores() { wait_for 40 on 1 grep -qF -- "$2" "/var/lib/weave/$1.json"; } # FILE TEXT

# Starts a container of the Compose project `shop`.
compose_run() { # N SERVICE NETWORK [ARGS...]
  d "$1" run -d --name "shop-$2-1" --network "$3" --label com.docker.compose.project=shop \
    --label "com.docker.compose.service=$2" "${@:4}" >/dev/null
}

# Creates a network with the plugin's IPAM, on both hosts unless the swarm does that.
shared_network() { # NAME [ARGS...]
  if [[ $mode == swarm ]]; then
    ipam_network 1 "$@" --attachable
  else
    ipam_network 2 "$@"
  fi
}

# Host 1 divides the range alone, so that its journal and that of host 2 record the transfer of a stake.
start_paired() {
  lab_up 3
  on 1 sh -c 'mkdir -p /var/lib/weave && printf "%s\n" "$@" >/var/lib/weave/peers' - $UNDERLAY.2
  launch 1 --publish-ports 8080-8089 >/dev/null
  wait_for 10 weave 1 prime
  launch 2 $UNDERLAY.1 --publish-ports 8080-8089 >/dev/null
  mesh_ready 2
  wait_for 20 log_contains 1 'transferred a share of future subnets'

  compact_journal
  launch 3 $UNDERLAY.1 >/dev/null
  admit 1 3
  mesh_ready 3
  for number in 1 2 3; do wait_for 15 has_weave_network $number; done
  run 3 c3 weave
  revert_host2
}

# The daemon replaces its journal with a snapshot after a write has failed.
compact_journal() {
  local journal=/var/lib/weave/ipam/ipam.journal
  on 1 chattr +i $journal
  weave 1 ipam allocate unwritten >/dev/null 2>&1 || true
  on 1 chattr -i $journal
  wait_for 30 weave 1 ipam allocate unwritten
  weave 1 ipam release unwritten
}

# A host that returns to a snapshot of its disk forfeits its static addresses.
revert_host2() {
  local disk
  disk=$(disk_of 2)
  run 2 reverted weave --ip 10.40.0.60 --restart always
  lab poweroff 2
  cp -a "$disk/weave" "$WORK/snapshot"
  lab poweron 2
  mesh_ready 3
  wait_for 10 run_anew 1 witness weave --ip 10.40.0.61
  wait_for 10 run_anew 2 later weave --ip 10.33.0.62
  lab poweroff 2
  rm -rf "${disk:?}/weave"
  mv "$WORK/snapshot" "$disk/weave"
  lab poweron 2
  mesh_ready 3
  wait_for 10 log_contains 2 'lost or is outdated; rejoining'
}

start_password() {
  launch_up 3 --password=golden-password --publish-ports 8080-8089
  run 3 c3 weave
}

# Host 3 never runs the plugin, so the manager remembers its removal for ten minutes. Host 1 has the
# plugin before the swarm exists, and so changes its scope.
start_swarm() {
  local install=(plugin install --grant-all-permissions --alias "$PLUGIN" "$REGISTRY/$PLUGIN" WEAVE_PUBLISH_PORTS=8080-8089
    WEAVE_DNS=true WEAVE_PASSWORD=golden-password)
  lab_up 3
  registry_up
  d 1 "${install[@]}" >/dev/null
  swarm_make 3
  wait_for 30 has_scope 1 global
  d 2 "${install[@]}" >/dev/null
  mesh_ready 2
  for number in 1 2; do wait_for 40 plugin_known_to_swarm $number; done
  ipam_network 1 weave --attachable --subnet 10.32.0.0/12
  stores scope-restarts 1
}

# tests/daemon/golden.rs expects these values in every capture.
configure_basics() {
  for number in 1 2; do dns_run $number c$number weave; done
  wait_for 10 reaches 1 c1 "$(address 2 c2 weave)"
  # One address in each half of the range, so that one of them is transferred.
  weave 1 ipam claim low 10.32.0.77/12
  weave 1 ipam claim high 10.47.0.77/12
  weave 1 expose 10.99.0.1/24
  weave 1 dns-add 203.0.113.1 -h golden
  weave 1 connect 192.0.2.9:7000
  [[ $mode == swarm ]] || weave 1 stop-proxy
}

configure_addresses() {
  weave 1 ipam allocate reserved
  weave 2 ipam allocate elsewhere
  weave 1 ipam allocate released
  weave 1 ipam release released
  run 1 static weave --ip 10.40.0.50
  # A static address stays protected after its container has gone.
  d 1 run --rm --network weave --ip 10.40.0.51 lab true
  plain 1 attached
  weave 1 attach attached
  weave 1 dns-add attached -h alias.weave.local

  shared_network named --ipam-opt works.weave.network=named
  shared_network ranged --subnet 10.90.0.0/24 --ip-range 10.90.0.128/25
  for number in 1 2; do
    run $number named$number named
    run $number ranged$number ranged
  done
  run 1 outside-range ranged --ip 10.90.0.10
}

# The image has one label that the container inherits, and one to which the container gives another value.
configure_applications() {
  shared_network web --ipam-opt works.weave.network=web -o "$CATALOG=traefik." --ipv6
  d 1 create --name base lab >/dev/null
  d 1 commit --change "LABEL $PUBLISH=8089:80 works.weave.allow=* traefik.from-image=true" base labelled >/dev/null
  d 1 rm base >/dev/null
  compose_run 1 front web --restart always --label "$PUBLISH=8080:80" --label traefik.enable=true labelled answer 0
  compose_run 2 back web --label "$PUBLISH=8081:80" --label traefik.enable=true lab answer 0
  compose_run 1 db named --label works.weave.allow=front:5432 lab
  # Without an address from the plugin, its restarts leave the journal alone.
  network 1 builtin --subnet 10.91.0.0/24 --attachable
  compose_run 1 broken builtin --restart always lab sh -c 'sleep 1; exit 7'

  stores image-labels 8089
  stores catalog web
  stores port-claimants front
  stores ipv6-forwarding true
  stores service-faults "$(d 1 inspect -f '{{.Id}}' shop-broken-1)"
}

# Host 1 owns the name of one database, has lost that of another, and has removed a third.
configure_owners() {
  run 1 owned weave -v owned:/data
  weave 1 dns-add owned -h primary
  run 1 removed weave -v removed:/data
  run 1 lost weave -v lost:/data
  stores name-owners 'volume lost'
  stores name-owners 'volume removed'
  d 1 rm -f removed >/dev/null

  d 1 stop -t 0 lost >/dev/null
  weave 1 dns-add lost@host2 >/dev/null
  wait_for 20 run_anew 2 lost weave -v promoted:/data
  d 1 start lost >/dev/null
  stores name-owners 'volume promoted'
  d 2 stop -t 0 lost >/dev/null
  stores logged-outages name-lost
}

# Before Engine 29, this file has content only while dockerd restarts its containers.
capture_starting_containers() {
  local poller
  run 1 restarting weave --restart always
  on 1 timeout 120 bash -c 'until cp /run/weave/starting-containers.json "$0" && grep -q has_joined "$0"; do :; done 2>/dev/null' \
    "$WORK/starting-containers.json" &
  poller=$!
  lab dockerd 1 restart
  wait $poller
}

configure_paired() {
  lab poweroff 3
  stores rebuilt-hosts host3
}

configure_password() {
  weave 1 password --change --stdin --yes <<<golden-second-password
  weave 1 remove host3 --stdin --yes <<<golden-third-password
  wait_for 60 nothing_lost 1
}

configure_swarm() {
  vip_service site named 4
  vip_service fixed ranged 1 --container-label works.weave.fixed-ip=10.90.0.11 --constraint node.hostname==host1
  wait_for 60 has_running_tasks site 4
  wait_for 60 has_running_tasks fixed 1
  stores fixed-addresses 10.90.0.11

  d 1 service update -d --label-add works.weave.allow=front:80 --label-add works.weave.audit=true site >/dev/null
  stores service-policies front:80
  weave 1 launch --publish-ports 8080-8090 >/dev/null
  weave 1 upgrade >/dev/null
  stores plugin "$REGISTRY"

  local node
  node=$(d 1 node inspect -f '{{.ID}}' host3)
  d 1 node rm -f host3 >/dev/null
  stores removed-swarm-nodes $UNDERLAY.3
  stores peers-of-swarm-nodes "$(value 2 '{{.mesh.id}}')"
  stores swarm-membership "$node"
}

# Prints a line of expected.txt for each match of the pattern in a command's output on host N.
expect() { # N PATTERN ARGS... without spaces
  local found text
  found=$(weave "$1" "${@:3}" | grep -oE -- "$2" | sort -u)
  while read -r text; do printf '%s\t%s\n' "${*:3}" "$text"; done <<<"$found"
}

expectations() {
  local owner
  expect 1 .+ report --format '{{.mesh.id}}'
  expect 1 .+ report --format '{{.ipam.ring}}'
  for owner in low high reserved "$(d 1 inspect -f '{{.Id}}' attached)"; do expect 1 .+ ipam lookup "$owner"; done
  expect 1 .+ dns-lookup golden
  [[ $mode != paired ]] || expect 1 .+ password
  # The subnets, with the names of their networks, and the hosts' shares of them.
  expect 1 '^[0-9a-f.:]+/[0-9]+( \(name:[a-z]+\))?' status ipam
  expect 1 '"owned_addresses": [0-9]+,' report --json
}

# Asserts that the build itself gives the expected output from the capture alone, without Docker.
replay() {
  local root=$WORK/replay command text
  cp -rT "$draft" "$root"
  mkdir -p "$root/run/docker/plugins"
  on 1 unshare -n sh -c 'ip link set lo up && exec env -i WEAVE_HOST_ROOT="$0" "$1" daemon' "$root" "$WEAVE" 2>"$WORK/replay.log" &
  while IFS=$'\t' read -r command text; do
    wait_for 10 replays "$root" "$command" "$text"
  done <"$draft/expected.txt"
}
replays() { on 1 env -i WEAVE_HOST_ROOT="$1" "$WEAVE" $2 | matches -F -- "$3"; } # ROOT COMMAND TEXT

trap 'lab down' EXIT
lab down
rm -rf "${draft:?}" "${WORK:?}"/{replay,snapshot}
mkdir -p "$draft/other-host"

"start_$mode"
if [[ $mode == paired ]]; then
  capture_starting_containers
  mesh_ready 3
fi
configure_basics
configure_addresses
configure_applications
configure_owners
"configure_$mode"

# The container's first process ignores the signal.
d 1 run -d --name stopping --network weave --stop-timeout 600 lab sleep 1000 >/dev/null
d 1 kill -s TERM stopping >/dev/null
wait_for 10 on 1 grep -qF "$(d 1 inspect -f '{{.Id}}' stopping)" /run/weave/stopping-containers.json

value 1 '{{.mesh.id}}' >"$draft/peer-id"
value 2 '{{.mesh.id}}' >"$draft/other-host/peer-id"
expect 2 .+ ipam lookup elsewhere >"$draft/other-host/expected.txt"
[[ $mode != password ]] || weave 1 password >"$draft/current-password"
on 1 sh -c 'cd / && tar -c run/weave/*.json run/weave/peer-records' | tar -C "$draft" -x
[[ $mode != paired ]] || cp "$WORK/starting-containers.json" "$draft/run/weave/"
# The hosts would otherwise keep moving addresses between them.
weave 2 stop
wait_for 10 has_connections 1 0
expectations >"$draft/expected.txt"
weave 1 stop
on 1 tar -C / -c var/lib/weave | tar -C "$draft" -x
on 2 cat /var/lib/weave/ipam/ipam.journal >"$draft/other-host/ipam.journal"

d 1 kill stopping >/dev/null
lab dockerd 1 stop
replay
mv "$draft" "$into"
