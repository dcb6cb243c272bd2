#!/usr/bin/env bash
# Captures the state that the bundle in BUNDLE (default: plugin/) writes on a standalone host or on a
# swarm's manager, as state/NAME. Needs root. README.md describes the files of a capture.
# shellcheck disable=SC2046,SC2086 # As in the lab, addresses and lists are left unquoted.
usage='usage: capture-state.sh NAME standalone|swarm'
name=${1:?$usage} mode=${2:?$usage}
export LAB=${LAB:-golden}
. "$(dirname "$0")/../lab/lib/names.sh"
. "$LIB/addresses.sh"
. "$LIB/catalog.sh"
into=$REPO/tests/golden/state/$name
draft=$WORK/capture
[[ $mode == standalone || $mode == swarm ]] || fail "$usage"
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

start_standalone() {
  launch_up 3 --password=golden-password --publish-ports 8080-8089
  run 3 c3 weave
}

# Host 3 never runs the plugin, so the manager remembers its removal for ten minutes.
start_swarm() {
  lab_up 3
  launch 1 $(peer_list 2) --publish-ports 8080-8089 >/dev/null
  swarm_make 3
  wait_for 30 has_scope 1 global
  launch 2 $(peer_list 2) --publish-ports 8080-8089 >/dev/null
  mesh_ready 2
  for number in 1 2; do
    wait_for 15 has_weave_network $number
    wait_for 40 plugin_known_to_swarm $number
  done
  stores scope-restarts 1
}

# Moves the default route to another interface, so that the hosts' network is a private one.
configure_underlay() {
  for number in 1 2; do
    on $number ip -batch - <<END
link add public up type veth peer name public-end
link set public-end up
address add 198.51.100.$number/24 dev public
route add 192.0.2.9 via $UNDERLAY.254
route replace default via 198.51.100.254
END
  done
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
  weave 1 stop-proxy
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

configure_standalone() {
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

  local node
  node=$(d 1 node inspect -f '{{.ID}}' host3)
  d 1 node rm -f host3 >/dev/null
  stores peers-of-swarm-nodes "$node"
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
  # The subnets, with the names of their networks, and the hosts' shares of them.
  expect 1 '^[0-9a-f.:]+/[0-9]+( \(name:[a-z]+\))?' status ipam
  expect 1 '"owned_addresses": [0-9]+,' report --json
}

# Asserts that the build itself gives the expected output from the capture alone, without Docker.
replay() {
  local root=$WORK/replay command text
  cp -rT "$draft" "$root"
  mkdir -p "$root/run/docker/plugins"
  on 3 unshare -n sh -c 'ip link set lo up && exec env -i WEAVE_HOST_ROOT="$0" "$1" daemon' "$root" "$WEAVE" 2>"$WORK/replay.log" &
  while IFS=$'\t' read -r command text; do
    wait_for 10 replays "$root" "$command" "$text"
  done <"$draft/expected.txt"
}
replays() { on 3 env -i WEAVE_HOST_ROOT="$1" "$WEAVE" $2 | matches -F -- "$3"; } # ROOT COMMAND TEXT

trap 'lab down' EXIT
lab down
rm -rf "${draft:?}" "${WORK:?}/replay"
mkdir -p "$draft/other-host"

"start_$mode"
configure_underlay
configure_basics
configure_addresses
configure_applications
"configure_$mode"
stores chosen-networks eth0

value 1 '{{.mesh.id}}' >"$draft/peer-id"
value 2 '{{.mesh.id}}' >"$draft/other-host/peer-id"
expectations >"$draft/expected.txt"
expect 2 .+ ipam lookup elsewhere >"$draft/other-host/expected.txt"
[[ $mode == swarm ]] || weave 1 password >"$draft/current-password"
on 1 sh -c 'cd / && tar -c run/weave/*.json' | tar -C "$draft" -x
for number in 1 2; do weave $number stop; done
on 1 tar -C / -c var/lib/weave | tar -C "$draft" -x
on 2 cat /var/lib/weave/ipam/ipam.journal >"$draft/other-host/ipam.journal"

replay
mv "$draft" "$into"
