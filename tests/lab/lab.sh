#!/usr/bin/env bash
# Simulates many hosts on one machine, each with its own network, mount, UTS and PID namespaces and
# its own dockerd. Host N has the address 192.168.77.N on a bridge in a separate namespace, so labs
# with different names (LAB=...) are isolated.
set -euo pipefail

usage() {
  cat <<'TEXT'
usage: lab.sh COMMAND...          LAB=name (default lab), ENGINE=28|26|20.10|current|native|FOLDER,
                                  STORE=containerd|classic (the image store), LAB_MTU=1500
  up [N]                          start N hosts (default 3) and wait for their engines
  down                            stop all hosts and delete their state
  ps                              hosts, engines and their state
  exec N CMD...                   run a command on host N
  shell N                         a shell on host N
  dockerd N start|stop|kill9|restart [FLAGS...]
                                  FLAGS (e.g. --live-restore) persist until replaced; set dockerd's
                                  environment with DOCKERD_ENV='NAME=VALUE...'
  log N                           print dockerd's log, including the plugin's output
  reboot N                        kill everything on host N, start it again; /var/lib is kept
  poweroff N | poweron N          the two halves of a reboot
  cut N | unplug N | heal N       drop all frames silently | remove the carrier | undo both
  mtu BYTES                       set the underlay MTU on the switch and all hosts
  image                           build the test image and load it on all hosts
  template DIR                    save engine state with the test image (DIR/image), and with the
                                  plugin too (DIR/plugin); set LAB_TEMPLATE to either directory
                                  to start hosts from a copy
  plugin N create [NAME]          docker plugin create from the bundle in plugin/
  plugin N install [K=V...]       create, set and enable (name: $PLUGIN)
  plugin N set|enable|disable|rm [ARGS...]
  plugin all ...                  the same on all hosts at once
  registry                        start a registry on host 1, 192.168.77.1:5000
TEXT
}

HERE=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
REPO=$(cd "$HERE/../.." && pwd)
LAB=${LAB:-lab}
PLUGIN=${PLUGIN:-weaveworks/net-plugin:latest}
BUNDLE=${BUNDLE:-$REPO/plugin}
STATE=${WEAVE_LAB_STATE:-/var/lib/weave-lab}/$LAB
SWITCH=weave-lab-$LAB
UNDERLAY=192.168.77
SWITCH_ADDRESS=$UNDERLAY.254
CGROUP=weave-lab/$LAB
# Startup timeout for a host's dockerd, containerd and shims on a busy machine.
START_SECONDS=240

fail() { echo "lab: $*" >&2; exit 1; }
. "$HERE/lib/enter.sh"
IMAGE=$RUN/image.tar

cgroup_version() { [[ -e /sys/fs/cgroup/cgroup.controllers ]] && echo 2 || echo 1; }

cgroup_roots() {
  if [[ $(cgroup_version) == 2 ]]; then echo /sys/fs/cgroup; else
    awk '$3 ~ /^cgroup2?$/ && $2 ~ "^/sys/fs/cgroup/" {print $2}' /proc/mounts
  fi
}

# Prints the mount point of the cgroup v1 CPU controller, or nothing.
cpu_root() { awk '$3 == "cgroup" && $2 ~ "^/sys/fs/cgroup/" && $4 ~ /(^|,)cpu(,|$)/ {print $2}' /proc/mounts; }

# Prevents another lab from removing the shared cgroup directory while this one starts using it.
cgroup_lock() { # CMD...
  mkdir -p /run/lock
  (
    flock 8
    "$@"
  ) 8>/run/lock/weave-lab-cgroups
}

cgroup_make() { # N
  local path paths=()
  for path in $(cgroup_roots); do
    for part in ${CGROUP//\// } "host$1"; do
      path=$path/$part
      paths+=("$path")
    done
  done
  mkdir -p "${paths[@]}"
  [[ $(cgroup_version) == 1 ]] || return 0
  for path in "${paths[@]}"; do
    # A new cpuset does not inherit CPUs and memory nodes, and accepts no processes without them.
    [[ -e $path/cpuset.cpus ]] || continue
    [[ -n $(<"$path/cpuset.cpus") ]] || cat "$path/../cpuset.cpus" >"$path/cpuset.cpus"
    [[ -n $(<"$path/cpuset.mems") ]] || cat "$path/../cpuset.mems" >"$path/cpuset.mems"
  done
}

# Moves the calling shell into host N's cgroups, except for the CPU controller. CPU time is shared
# flatly across all labs: with nested shares, a container could starve for seconds on a busy
# machine.
cgroup_enter() { # N
  local root cpu
  cpu=$(cpu_root)
  for root in $(cgroup_roots); do
    [[ $root != "$cpu" ]] || continue
    if [[ -d $root/$CGROUP/host$1/init ]]; then echo "$BASHPID" >"$root/$CGROUP/host$1/init/cgroup.procs"
    else echo "$BASHPID" >"$root/$CGROUP/host$1/cgroup.procs"; fi
  done
}

cgroup_remove() { # PATH below every root; retries while processes are exiting
  local root roots tries paths
  roots=$(cgroup_roots)
  for tries in {1..100}; do
    paths=()
    for root in $roots; do [[ ! -d $root/$1 ]] || paths+=("$root/$1"); done
    [[ ${#paths[@]} != 0 ]] || return 0
    ! find "${paths[@]}" -depth -type d -exec rmdir {} + 2>/dev/null || return 0
    pause 0.02
  done
}

hosts() { # numbers of the hosts that exist, running or not
  local dir
  for dir in "$STATE"/host*; do [[ -d $dir ]] && echo "${dir##*host}"; done | sort -n
}

pid_of() { # N
  local pid
  read -r pid 2>/dev/null <"$RUN/host$1/pid" || fail "host $1 of lab '$LAB' is not running (lab.sh up)"
  echo "$pid"
}

# The PID file may be stale, and the PID may have been reused.
running() { [[ -s $RUN/host$1/init.pid ]] && grep -qs docker-init "/proc/$(<"$RUN/host$1/init.pid")/cmdline"; }

each() { # runs "$@ N" for all hosts at once, fails if one fails
  local number failed=0 pids=()
  for number in $(hosts); do "$@" "$number" & pids+=($!); done
  for pid in "${pids[@]}"; do wait "$pid" || failed=1; done
  return $failed
}

switch_up() {
  ip netns add "$SWITCH"
  ip -n "$SWITCH" link set lo up
  # A bridge otherwise takes the lowest MAC address of its ports, which changes when a host is off.
  ip -n "$SWITCH" link add br0 address 02:00:c0:a8:4d:fe type bridge mcast_snooping 0
  ip -n "$SWITCH" link set br0 mtu "${LAB_MTU:-1500}" up
  ip -n "$SWITCH" addr add $SWITCH_ADDRESS/24 dev br0
  # The switch refuses the hosts' DNS queries. Each refusal that the rate limit suppressed would delay
  # a task's pull by five seconds, and Docker can reject a task that an update finds still pulling.
  ip netns exec "$SWITCH" sysctl -qw net.ipv4.icmp_ratemask=0
}

host_start() { # N: namespaces, cgroups, link
  local number=$1 run=$RUN/host$1 state=$STATE/host$1 mtu share=()
  mkdir -p "$run" "$state"
  rm -f "$run"/{,init.}pid
  cgroup_lock cgroup_make "$number"
  [[ $(cgroup_version) == 1 ]] || share=(-C)
  (
    cgroup_enter "$number"
    exec setsid unshare -n -m -u -p -f "${share[@]}" --propagation private \
      bash "$HERE/host/init.sh" "$number" "$state" "$run" $SWITCH_ADDRESS "$(cgroup_version)" "$(cpu_root)" "$CGROUP"
  ) </dev/null >"$run/init.log" 2>&1 9>&- &
  until [[ -s $run/pid ]]; do
    kill -0 $! 2>/dev/null || fail "host $number did not start: $(cat "$run/init.log")"
    pause 0.01
  done
  mtu=$(cat "$STATE/mtu")
  ip -n "$SWITCH" link add "host$number" mtu "$mtu" type veth peer name eth0 mtu "$mtu" netns "$(<"$run/pid")"
  ip -n "$SWITCH" link set "host$number" master br0 up
  nsenter -t "$(<"$run/pid")" -n sh -c "ip addr add $UNDERLAY.$number/24 dev eth0 && ip link set eth0 up && ip route add default via $SWITCH_ADDRESS"
}

host_stop() { # N: as if its power were cut
  local pid state
  if running "$1"; then
    pid=$(<"$RUN/host$1/init.pid")
    # Killing pid 1 of the namespace takes everything with it.
    kill -9 "$pid" 2>/dev/null || true
    # With cgroup v1, the processes of a paused container do not die until they are thawed.
    for state in "/sys/fs/cgroup/freezer/$CGROUP/host$1"/*/freezer.state; do
      { echo THAWED >"$state"; } 2>/dev/null || true
    done
    while [[ -d /proc/$pid ]]; do pause 0.01; done
  fi
  ip -n "$SWITCH" link del "host$1" 2>/dev/null || true
  rm -f "$RUN/host$1"/{,init.}pid
  cpu_groups_remove "$1"
  cgroup_remove "$CGROUP/host$1"
}

# A container's CPU cgroup has the same name as its other cgroups; see host/init.sh.
cpu_groups_remove() { # N
  local cpu group
  cpu=$(cpu_root)
  [[ -n $cpu ]] || return 0
  for group in /sys/fs/cgroup/devices/"$CGROUP/host$1"/*/; do
    rmdir "$cpu/$(basename "$group")" 2>/dev/null || true
  done
}

dockerd_start() { # N
  local number=$1 pid parent=()
  pid=$(pid_of "$number")
  if [[ $(cgroup_version) == 1 ]]; then parent=(--cgroup-parent "/$CGROUP/host$number"); fi
  rm -f "/proc/$pid/root/run/docker.pid"
  local flags=()
  [[ -s $STATE/host$number/flags ]] && read -ra flags <"$STATE/host$number/flags"
  (
    cgroup_enter "$number"
    # GOGC: dockerd re-executes itself for each container, and spent a third of that time in GC.
    exec setsid env -i PATH="$(<"$RUN/path")" HOME=/root GOGC=400 "$(<"$STATE/store")" ${DOCKERD_ENV:-} \
      nsenter -t "$pid" -m -u -n -p $CGROUP_NS -- \
      dockerd --insecure-registry $UNDERLAY.0/24 "${parent[@]}" "${flags[@]}"
  ) </dev/null >>"$RUN/host$number/dockerd.log" 2>&1 9>&- &
  echo $! >"$RUN/host$number/dockerd.outer"
  dockerd_wait "$number"
}

dockerd_answers() { # N
  local pid socket
  pid=$(pid_of "$1")
  socket=/proc/$pid/root/run/docker.sock
  [[ -S $socket && $(curl -s --max-time 2 --unix-socket "$socket" http://docker/_ping) == OK ]]
}

dockerd_wait() { # N
  local deadline=$((SECONDS + START_SECONDS))
  until dockerd_answers "$1"; do
    kill -0 "$(<"$RUN/host$1/dockerd.outer")" 2>/dev/null || fail "dockerd on host $1 exited: $(tail -n 3 "$RUN/host$1/dockerd.log")"
    ((SECONDS < deadline)) || fail "dockerd on host $1 is not responding after $START_SECONDS s, see lab.sh log $1"
    pause 0.05
  done
}

dockerd_pid() { cat "/proc/$(pid_of "$1")/root/run/docker.pid" 2>/dev/null || fail "no dockerd runs on host $1"; }

dockerd_end() { # N SIGNAL: waits for dockerd to exit
  local outer
  outer=$(<"$RUN/host$1/dockerd.outer")
  on "$1" kill "-$2" "$(dockerd_pid "$1")"
  while [[ -d /proc/$outer ]]; do pause 0.01; done
}

dockerd() { # N VERB [FLAGS...]
  local number=$1 verb=$2
  shift 2
  case $verb in
    start | restart)
      [[ $verb == start ]] || dockerd_end "$number" TERM
      [[ $# == 0 ]] || echo "$*" >"$STATE/host$number/flags"
      dockerd_start "$number"
      ;;
    stop) dockerd_end "$number" TERM ;;
    kill9) dockerd_end "$number" KILL ;;
    *) fail "dockerd: expected start, stop, kill9 or restart, got '$verb'" ;;
  esac
}

host_up() { host_start "$1"; dockerd_start "$1"; }

host_prepare() { # N: creates the state directory from the template
  local state=$STATE/host$1 part copied=()
  mkdir -p "$state/lib"
  [[ -n ${LAB_TEMPLATE:-} ]] || return 0
  mkdir "$state/lib/docker"
  for part in "$LAB_TEMPLATE"/*; do
    # Layers and plugins are large and never modified in place, so the hosts share their files.
    if [[ $part == */overlay2 || $part == */plugins ]] && [[ $(stat -c %d "$part" "$state" | uniq | wc -l) == 1 ]]; then
      cp -al "$part" "$state/lib/docker"
    else
      copied+=("$part")
    fi
  done
  cp -a "${copied[@]}" "$state/lib/docker"
  chmod --reference "$LAB_TEMPLATE" "$state/lib/docker"
  touch "$STATE/has-image"
  # This marker turns the first `plugin create` into a no-op.
  mv "$state/lib/docker/created" "$state/created" 2>/dev/null || true
  plugin_rename "$state/lib/docker/plugins" "$1"
}

# Gives each copy of a plugin a unique ID. runc 1.2 and later name the cgroup after it, so with
# cgroup v1 all hosts' plugins would share one.
plugin_rename() { # FOLDER N
  local id new
  for id in "$1"/*; do
    id=${id##*/}
    [[ $id =~ ^[0-9a-f]{64}$ ]] || continue
    new=$(sha256sum <<<"$id $LAB $2" | cut -c -64)
    mv "$1/$id" "$1/$new"
    sed -i "s/$id/$new/g" "$1/$new/config.json"
  done
}

# Prints the variable that makes dockerd use the image store in STORE. Engine 26 has no flag for
# that, and the cases overwrite daemon.json.
store_variable() {
  case ${STORE:-containerd} in
    containerd) echo TEST_INTEGRATION_USE_SNAPSHOTTER=1 ;;
    classic) echo TEST_INTEGRATION_USE_GRAPHDRIVER=1 ;;
    *) fail "expected STORE=containerd or STORE=classic, got '$STORE'" ;;
  esac
}

up() {
  local count=${1:-3} number engine_path store
  [[ $count =~ ^[1-9][0-9]*$ && $count -le 200 ]] || fail "up: expected 1 to 200 hosts, got '$count'"
  [[ $EUID == 0 ]] || fail "needs root"
  [[ ! -e $RUN/up ]] || fail "lab '$LAB' is up already (lab.sh down)"
  engine_path=$("$HERE/host/engines.sh" "${ENGINE:-}")
  store=$(store_variable)
  down
  mkdir -p "$RUN" "$STATE" /etc/docker
  touch "$RUN/up"
  # The selected engine's binaries take precedence over the installed ones.
  echo "${engine_path:+$engine_path:}/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin" >"$RUN/path"
  echo "${LAB_MTU:-1500}" >"$STATE/mtu"
  echo "$store" >"$STATE/store"
  for ((number = 1; number <= count; number++)); do host_prepare "$number"; done
  switch_up
  each host_up
}

cgroup_remove_shared() {
  local root
  for root in $(cgroup_roots); do rmdir "$root/weave-lab" 2>/dev/null || true; done
}

down() {
  [[ ! -d $STATE ]] || each host_stop
  ip netns del "$SWITCH" 2>/dev/null || true
  cgroup_remove "$CGROUP"
  cgroup_lock cgroup_remove_shared
  rm -rf --one-file-system "$STATE" "$RUN"
  rmdir "$(dirname "$STATE")" "$(dirname "$RUN")" 2>/dev/null || true
}

list() {
  local number
  for number in $(hosts); do
    if ! running "$number"; then echo "host$number off"; continue; fi
    printf 'host%s %s.%s %s\n' "$number" $UNDERLAY "$number" \
      "$(on "$number" docker version -f 'engine {{.Server.Version}}' 2>/dev/null || echo 'no engine')"
  done
}

link_state() { # N cut|unplug|heal
  case $2 in
    cut) ip -n "$SWITCH" link set "host$1" nomaster ;;
    unplug) ip -n "$SWITCH" link set "host$1" down ;;
    heal) ip -n "$SWITCH" link set "host$1" master br0 up ;;
  esac
}

mtu() {
  local number
  echo "$1" >"$STATE/mtu"
  for number in $(hosts); do
    ip -n "$SWITCH" link set "host$number" mtu "$1"
    on "$number" ip link set eth0 mtu "$1"
  done
  ip -n "$SWITCH" link set br0 mtu "$1"
}

image_load() { on "$1" docker load -q <"$IMAGE" >/dev/null; }

image() {
  [[ ! -e $STATE/has-image ]] || return 0
  [[ -s $IMAGE ]] || "$HERE/host/image.sh" "$IMAGE"
  each image_load
}

template() { # DIR
  mkdir -p "$1"
  up 1
  image
  template_keep "$1/image"
  dockerd_start 1
  plugin_on create 1
  template_keep "$1/plugin"
  echo "$PLUGIN" >"$1/plugin/created"
  down
}

template_keep() { # DIR: saves the engine state without its identity
  dockerd_end 1 TERM
  rm -rf "$1"
  cp -a "$STATE/host1/lib/docker" "$1"
  rm -rf "$1"/{engine-id,network,swarm}
}

plugin() { # N|all VERB ARGS...
  local number=$1 verb=$2
  if [[ $number == all ]]; then
    shift
    each plugin_on "$@"
  else
    shift
    plugin_on "$@" "$number"
  fi
}

plugin_on() { # VERB ARGS... N
  local verb=$1 number=${*: -1}
  local args=("${@:2:$#-2}")
  case $verb in
    create)
      if [[ ${args[0]:-$PLUGIN} == "$(cat "$STATE/host$number/created" 2>/dev/null)" ]]; then
        rm "$STATE/host$number/created"
        # The case may have launched and removed the template's plugin.
        if on "$number" docker plugin inspect "${args[0]:-$PLUGIN}" >/dev/null 2>&1; then return; fi
      fi
      [[ -d $BUNDLE/rootfs ]] || fail "no bundle in $BUNDLE: run 'make plugin'"
      on "$number" docker plugin create "${args[0]:-$PLUGIN}" "$BUNDLE" >/dev/null
      ;;
    install)
      plugin_on create "$number"
      # Like `weave launch`, this takes the trusted subnets from the environment.
      [[ -z ${WEAVE_TRUSTED_SUBNETS:-} ]] || args=("WEAVE_TRUSTED_SUBNETS=$WEAVE_TRUSTED_SUBNETS" "${args[@]}")
      [[ ${#args[@]} == 0 ]] || on "$number" docker plugin set "$PLUGIN" "${args[@]}"
      on "$number" docker plugin enable "$PLUGIN" >/dev/null
      ;;
    set | upgrade) on "$number" docker plugin "$verb" "$PLUGIN" "${args[@]}" ;;
    enable | disable | rm) on "$number" docker plugin "$verb" "${args[@]}" "$PLUGIN" >/dev/null ;;
    *) fail "plugin: expected create, install, set, enable, disable, upgrade or rm, got '$verb'" ;;
  esac
}

registry() {
  command -v docker-registry >/dev/null || fail "no docker-registry on this machine: run 'make test-deps'"
  local root
  root=/proc/$(pid_of 1)/root
  cat >"$root/run/registry.yml" <<'YAML'
version: 0.1
storage: {filesystem: {rootdirectory: /var/lib/registry}}
http: {addr: ":5000"}
YAML
  # A case may have hidden /usr/local on the host, so the program is passed as an open file.
  (exec setsid nsenter -t "$(pid_of 1)" -m -u -n -p -- /proc/self/fd/3 serve /run/registry.yml) \
    3<"$(command -v docker-registry)" </dev/null >"$RUN/registry.log" 2>&1 9>&- &
  until on 1 curl -sf http://127.0.0.1:5000/v2/ >/dev/null; do
    kill -0 $! 2>/dev/null || fail "the registry exited: $(tail -n 3 "$RUN/registry.log")"
    pause 0.02
  done
}

command=${1:-help}
[[ $# == 0 ]] || shift
case $command in
  up | down | image | template | registry) "$command" "$@" ;;
  ps) list ;;
  exec) on "$@" ;;
  shell) on "$1" env PS1="host$1# " bash --norc -i ;;
  log) cat "$RUN/host$1/dockerd.log" ;;
  dockerd | plugin | mtu) "$command" "$@" ;;
  poweroff) host_stop "$1" ;;
  poweron) host_up "$1" ;;
  reboot) host_stop "$1"; host_up "$1" ;;
  cut | unplug | heal) link_state "$1" "$command" ;;
  help | -h | --help) usage ;;
  *) usage >&2; exit 2 ;;
esac
