# What all cases share: hosts, the daemon, networks and containers, waiting and asserting. Source it, then
# bring up what the case needs with mesh_up or swarm_up.
# shellcheck shell=bash
set -euo pipefail

LIB=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
CLIENTS=$(cd "$LIB/../clients" && pwd)
REPO=$(cd "$LIB/../../.." && pwd)
export LAB=${LAB:-test} PLUGIN=${PLUGIN:-weaveworks/net-plugin:latest}
BUNDLE=${BUNDLE:-$REPO/plugin}
UNDERLAY=192.168.77
# What tests keep for a while; run.sh has its logs here as well.
WORK=/tmp/weave-lab-tests/$LAB
mkdir -p "$WORK"

trap 'echo "failed at $(basename "${BASH_SOURCE[0]}"):$LINENO: $BASH_COMMAND" >&2' ERR
set -o errtrace

fail() { echo "failed: $*" >&2; exit 1; }
. "$LIB/enter.sh"

# `grep -q` ends with the first match, and with `pipefail` whoever still writes to it then fails the pipe. This one
# reads all.
grep() {
  local flags=$1
  if [[ $flags != -[a-zA-Z]* || $flags != *q* ]]; then command grep "$@"; return; fi
  shift
  command grep "${flags/q/c}" -h "$@" | awk '{found += $1} END {exit !found}'
}

# ---- hosts ------------------------------------------------------------------------------------------

lab() { "$LIB/../lab.sh" "$@"; }
d() { on "$1" docker "${@:2}"; } # docker on host N

host_numbers() { lab ps | sed -n 's/^host\([0-9]*\) .*/\1/p'; }

# What the engines of lab_up have from the start where run.sh made templates: `plugin`, created and not yet
# enabled, and the test image, or `image` alone.
template=plugin

lab_up() { # N: hosts with the test image
  LAB_TEMPLATE=${LAB_TEMPLATES:+$LAB_TEMPLATES/$template} lab up "$1"
  lab image
}

# Hosts with the plugin, connected to one another. Settings follow as K=V.
mesh_up() { # N [K=V...]
  lab_up "$1"
  plugin_up "$1" "${@:2}"
}

plugin_up() { # N [K=V...]
  lab plugin all install "WEAVE_PEERS=$(peer_list "$1")" "${@:2}"
  mesh_ready "$1"
}

# A swarm of N hosts, host 1 its manager, with the plugin on all of them.
swarm_up() { # N [K=V...]
  lab_up "$1"
  swarm_make "$1"
  plugin_up "$1" "${@:2}"
  local number
  for ((number = 1; number <= $1; number++)); do
    wait_for 40 plugin_known_to_swarm "$number"
  done
}

swarm_make() { # N
  d 1 swarm init --advertise-addr $UNDERLAY.1 >/dev/null
  local number
  for ((number = 2; number <= $1; number++)); do swarm_join "$number"; done
}

swarm_join() { # N
  d "$1" swarm join --token "$(d 1 swarm join-token -q worker)" $UNDERLAY.1:2377 >/dev/null
}

# The scheduler places tasks only where it knows the plugin to be; a node reports it every 20 seconds.
plugin_known_to_swarm() { # N
  d 1 node inspect -f '{{range .Description.Engine.Plugins}}{{.Type}} {{.Name}}{{"\n"}}{{end}}' "host$1" | grep -qi "^network.*$PLUGIN"
}

peer_list() { # N
  local number list=()
  for ((number = 1; number <= $1; number++)); do list+=("$UNDERLAY.$number"); done
  echo "${list[*]}"
}

# ---- the daemon -------------------------------------------------------------------------------------

weave() { on "$1" timeout 60 "$BUNDLE/rootfs/weave" "${@:2}"; } # N ARGS...: the command line on host N
report() { on "$1" curl -sf --max-time 60 http://127.0.0.1:6782/report; }
status() { on "$1" curl -sf --max-time 60 http://127.0.0.1:6782/status; }

# What a template of Go makes of host N's report. Whatever is polled asks like this: jq takes ten times as long
# to start.
value() { weave "$1" report -f "$2"; } # N TEMPLATE

# Whether a warning of host N contains the text. Both fail while the daemon does not respond.
warning_lines() { value "$1" '{{range .warnings}}{{.what}}; {{.remedy}}{{"\n"}}{{end}}'; }
has_warning() { warning_lines "$1" | grep -qF -- "$2"; } # N TEXT
has_no_warning() { local all; all=$(warning_lines "$1") && [[ $all != *"$2"* ]]; } # N TEXT

# How many peers host N has an established connection to; nothing while its daemon does not answer.
connections() {
  value "$1" '{{range .mesh.connections}}{{if eq .state "established"}}{{.peer}}{{"\n"}}{{end}}{{end}}' |
    awk '$0 && !seen[$0]++ {count++} END {if (NR) print count + 0}'
}
has_connections() { [[ $(connections "$1") == "$2" ]]; }

mesh_ready() { # N: everybody is connected to everybody else
  local number
  for ((number = 1; number <= $1; number++)); do wait_for 15 has_connections "$number" $(($1 - 1)); done
}

# Which transport host N has to host M, and why.
transport() { value "$1" "{{range .transports}}{{if eq .nickname \"host$2\"}}{{.transport}} {{.reason}}{{end}}{{end}}"; }
goes_by() { [[ $(transport "$1" "$2") == "$3"* ]]; } # N M TRANSPORT [REASON...]

# Host N reaches all others as it does while everything works.
goes_best_ways() { # N
  local ways
  ways=$(value "$1" '{{range .transports}}{{.transport}} {{.reason}}{{"\n"}}{{end}}')
  [[ -n $ways ]] && ! grep -vqE '^(vxlan|tunnel a password)' <<<"$ways"
}

# Waits until all hosts do. One that is busy at first is reached by the tunnel, which ends with its daemon, until VXLAN
# answers.
all_go_best_ways() {
  local number
  for number in $(host_numbers); do wait_for 20 goes_best_ways "$number"; done
}

plugin_enabled() { [[ $(d "$1" plugin inspect -f '{{.Enabled}}' "$PLUGIN") == true ]]; }

# The daemon's pid as host N sees it. The process that started it has no more words.
daemon_pid() { on "$1" pgrep -f '^/weave plugin .'; }

# ---- networks and containers ------------------------------------------------------------------------

network() { # N NAME [ARGS...]
  d "$1" network create -d "$PLUGIN" "${@:3}" "$2" >/dev/null
}

# A local-scope network on hosts 1 to N, with a range of addresses for each host, as two engines' own
# IPAMs know nothing of each other.
local_network() { # N NAME SUBNET-PREFIX(a.b) [ARGS...]
  local number
  for ((number = 1; number <= $1; number++)); do
    network "$number" "$2" --subnet "$3.0.0/16" --ip-range "$3.$number.0/24" "${@:4}"
  done
}

run() { # N NAME NETWORK [ARGS...]: a container that stays
  d "$1" run -d --name "$2" --network "$3" "${@:4}" lab >/dev/null
}

# With `--runtime slow` containers of host N take SECONDS longer to start, as on a busy machine.
slow_runtime() { # N SECONDS
  local program=$WORK/slow-runc-$1
  printf '#!/bin/sh\ncase " $* " in *" create "*) sleep %s ;; esac\nexec runc "$@"\n' "$2" >"$program"
  chmod +x "$program"
  # shellcheck disable=SC2016
  on "$1" sh -c 'echo "{\"runtimes\": {\"slow\": {\"path\": \"$1\"}}}" >/etc/docker/daemon.json
    kill -HUP "$(cat /run/docker.pid)"' - "$program"
  wait_for 10 knows_slow_runtime "$1"
}
knows_slow_runtime() { d "$1" info -f '{{json .Runtimes}}' | grep -q '"slow"'; }

address() { # N CONTAINER NETWORK
  d "$1" inspect -f "{{(index .NetworkSettings.Networks \"$3\").IPAddress}}" "$2"
}

interface() { # N CONTAINER ADDRESS: the interface that has the address
  d "$1" exec "$2" /usr/bin/ip -o -4 addr show | awk -v a="$3" 'index($4, a "/") == 1 {print $2}'
}

reaches() { # N CONTAINER ADDRESS: one of five pings is answered, as single ones may come too late on a busy machine
  # shellcheck disable=SC2016
  d "$1" exec "$2" sh -c 'for try in 1 2 3 4 5; do ping -c 1 -W 2 "$0" && exit; done; exit 1' "$3" >/dev/null
}

reaches_not() { # N CONTAINER ADDRESS
  ! d "$1" exec "$2" ping -c 1 -W 2 "$3" >/dev/null
}

# Ping of the largest packet that an MTU allows, not to be fragmented on its way.
reaches_with_mtu() { # N CONTAINER ADDRESS MTU
  on "$1" nsenter -t "$(container_pid "$1" "$2")" -n ping -c 1 -w 10 -M 'do' -s $(($4 - 28)) "$3" >/dev/null
}

# Sends bytes to the iperf3 server at an address, or has them sent with -R as the first argument. It takes as long as it
# takes on a busy machine, and ends when nothing has moved for 30 s.
transfer() { # N CONTAINER ADDRESS [-R] [ARGS...]
  local idle=--snd-timeout tries begin output code
  [[ ${4:-} != -R ]] || idle=--rcv-timeout
  for ((tries = 0; tries < 60; tries++)); do
    begin=$(now_ms) code=0
    output=$(d "$1" exec "$2" iperf3 -c "$3" "${@:4}" $idle 30000) || code=$?
    # The server may still be busy with the client before: then it refuses at once.
    ((code != 0 && $(now_ms) - begin < 1000)) || break
    pause 0.5
  done
  echo "$output"
  return $code
}

# Every container of the list reaches every other: N:CONTAINER:ADDRESS ...
all_reach_all() {
  local from to
  for from in "$@"; do
    for to in "$@"; do
      [[ $from != "$to" ]] || continue
      reaches "${from%%:*}" "$(cut -d: -f2 <<<"$from")" "${to##*:}" || fail "$from does not reach $to"
    done
  done
}

container_pid() { d "$1" inspect -f '{{.State.Pid}}' "$2"; }

# A ping of 20 packets per second inside a container's namespace, which Docker has no part in: it goes
# on while engines and plugins restart. `ping_stop FILE` prints how many replies were lost.
ping_start() { # N CONTAINER ADDRESS FILE
  local pid
  pid=$(container_pid "$1" "$2")
  on "$1" nsenter -t "$pid" -n ping -n -i 0.05 -W 1 "$3" >"$4" 2>&1 &
  wait_for 5 grep -q 'bytes from' "$4"
}

ping_stop() { # N FILE
  on "$1" pkill -INT -x ping
  wait_for 5 grep -q 'packets transmitted' "$2"
  # What was sent in the last second may still be on its way.
  awk '/bytes from/ && match($0, /icmp_seq=[0-9]+/) {seq = substr($0, RSTART + 9, RLENGTH - 9) + 0
      if (!seen[seq]++) answered++
      if (seq > last) last = seq}
    /packets transmitted/ {late = $1 - last; print last - answered + (late > 20 ? late : 0)}' "$2"
}

running_tasks() { # SERVICE
  d 1 service ps -q -f desired-state=running --format '{{.CurrentState}}' "$1" | grep -c '^Running' || true
}

has_running_tasks() { [[ $(running_tasks "$1") == "$2" ]]; }

# docker's client waits five seconds more than needed for a service to be stable.
service() { # NAME NETWORK REPLICAS [ARGS...]
  d 1 service create -d --no-resolve-image --endpoint-mode dnsrr --name "$1" --network "$2" --replicas "$3" "${@:4}" lab >/dev/null
  wait_for 60 has_running_tasks "$1" "$3"
}

# The container on host N that runs a task of the service.
task_container() { d "$1" ps -q -f "label=com.docker.swarm.service.name=$2" | head -n 1; }

lookup() { # N CONTAINER NAME: all addresses, sorted
  d "$1" exec "$2" getent ahostsv4 "$3" | awk '$2 == "STREAM" {print $1}' | sort -u
}

# ---- figures -------------------------------------------------------------------------------------------

# Milliseconds of `docker run --rm` on host N, as seen there.
run_milliseconds() { # N NETWORK
  on "$1" bash -c 'begin=$EPOCHREALTIME; docker run --rm --network "$1" lab true || exit; end=$EPOCHREALTIME
    echo $(((${end/[.,]/} - ${begin/[.,]/}) / 1000))' - "$2"
}

# Prints the median of numbers, one in a line.
median() { sort -n | awk '{v[NR] = $1} END {print NR % 2 ? v[(NR + 1) / 2] : (v[NR / 2] + v[NR / 2 + 1]) / 2}'; }

# ---- waiting and asserting ----------------------------------------------------------------------------

# What an operation may take that needs so many seconds on a quiet machine: a disk may take ten seconds alone, and a
# program may be stopped for as long. In milliseconds, by the clock for time limits.
patience_ms() { echo $(($1 * 3000 + 20000)); } # SECONDS

# Polls until the command succeeds; its output is shown only when its time is up, see patience_ms.
# What takes long is asked for less often, by a tenth of the time waited: a lane that waits leaves the
# processor to others.
wait_for() { # SECONDS CMD...
  local seconds=$1 begin waited rest limit
  limit=$(patience_ms "$1")
  shift
  begin=$(limit_ms)
  until "$@" >"$WORK/wait" 2>&1; do
    waited=$(($(limit_ms) - begin))
    if ((waited > limit)); then
      cat "$WORK/wait" >&2
      fail "not within $waited ms, expected $seconds s: $*"
    fi
    rest=$((waited < 500 ? 50 : waited > 9990 ? 999 : waited / 10))
    printf -v rest 0.%03d $rest
    pause $rest
  done
}

# Holds for as long as said: for what must not happen.
stays() { # SECONDS CMD...
  local seconds=$1 deadline
  shift
  deadline=$(($(now_ms) + seconds * 1000))
  while (($(now_ms) < deadline)); do
    "$@" || fail "no longer: $*"
    pause 0.2
  done
}

now_ms() { echo $((${EPOCHREALTIME/[.,]/} / 1000)); }

# The clock for time limits. It runs at a quarter of the speed while any program of this machine waits for a
# processor (Linux, Documentation/accounting/psi.rst): a limit that is right on a quiet machine holds on a busy one.
limit_ms() {
  local stalled=total=0
  [[ ! -r /proc/pressure/cpu ]] || read -r _ _ _ _ stalled </proc/pressure/cpu
  echo $(((${EPOCHREALTIME/[.,]/} - ${stalled#total=} * 3 / 4) / 1000))
}

# Runs a command and fails when it takes much longer, see patience_ms.
within() { # SECONDS CMD...
  local seconds=$1 begin took
  shift
  begin=$(limit_ms)
  "$@"
  took=$(($(limit_ms) - begin))
  ((took <= $(patience_ms "$seconds"))) || fail "took $took ms, expected $seconds s: $*"
}

assert_eq() { [[ $1 == "$2" ]] || fail "${3:-values}: expected '$2', got '$1'"; }
assert_at_most() { (($1 <= $2)) || fail "${3:-value}: expected at most $2, got $1"; }
assert_contains() { grep -qiF -- "$2" <<<"$1" || fail "expected '$2' in: $1"; }

# The command fails, and says why in these words.
assert_refused() { # WORDS CMD...
  local words=$1 output
  shift
  if output=$("$@" 2>&1); then fail "expected to be refused: $*"; fi
  assert_contains "$output" "$words"
}

# ---- what must be left when a test is over --------------------------------------------------------------

links_in_weave_namespace() { # N
  on "$1" sh -c '[ ! -e /run/netns/weave ] || ip -n weave -o link show' | awk -F': ' '$2 !~ /^lo(@|$)/ {print $2}'
}

# A namespace that cannot be entered is a failure: nobody knows what is left in it.
no_links_left() {
  local links
  links=$(links_in_weave_namespace "$1") || return 1
  [[ -z $links ]]
}

# Outside that namespace. A veth on one of Docker's own bridges is Docker's, which adds it there a moment after it was made.
no_veths_left() { # N
  local links
  links=$(on "$1" ip -o link show type veth) || return 1
  ! grep -vE ' eth0@| master docker' <<<"$links"
}

# While its networks are there, a host keeps their bridges.
no_ports_left() {
  local links
  links=$(links_in_weave_namespace "$1") || return 1
  ! grep -q '^vp' <<<"$links"
}

# An engine takes a moment to ask for the end of its own processes.
no_zombies_left() { # N
  ! on "$1" ps -eo pid=,stat=,comm= | grep -E '^ *[0-9]+ +Z'
}

clean_host() { # N: no containers, no networks of ours
  local ids
  ids=$(d "$1" ps -aq)
  # shellcheck disable=SC2086
  [[ -z $ids ]] || d "$1" rm -f $ids >/dev/null
  remove_networks "$1" -f scope=local
}

# Removes the networks of our driver. They are listed anew for each try: a plugin that has just started makes a network and
# removes it itself.
remove_networks() { # N [FILTERS...]
  local ids
  ids=$(d "$1" network ls -q -f "driver=$PLUGIN" "${@:2}") || return 1
  # shellcheck disable=SC2086
  [[ -z $ids ]] || d "$1" network rm $ids >/dev/null
}

residue_check() {
  local number ids
  if [[ $(d 1 info -f '{{.Swarm.ControlAvailable}}' 2>/dev/null) == true ]]; then
    ids=$(d 1 service ls -q)
    # shellcheck disable=SC2086
    [[ -z $ids ]] || d 1 service rm $ids >/dev/null
  fi
  for number in $(host_numbers); do
    on "$number" docker version >/dev/null 2>&1 || continue
    wait_for 20 clean_host "$number"
  done
  if [[ -n ${ids:-} ]]; then wait_for 20 no_tasks_left; fi
  if [[ $(d 1 info -f '{{.Swarm.ControlAvailable}}' 2>/dev/null) == true ]]; then wait_for 20 remove_networks 1; fi
  for number in $(host_numbers); do
    on "$number" docker version >/dev/null 2>&1 || continue
    wait_for 5 no_links_left "$number"
    wait_for 5 no_veths_left "$number"
    wait_for 5 no_zombies_left "$number"
  done
}

no_tasks_left() {
  local number
  for number in $(host_numbers); do [[ -z $(d "$number" ps -aq) ]] || return 1; done
}

# ---- restarts -------------------------------------------------------------------------------------------

# Three hosts, a network, a container with a known address on each, and a ping that goes on between
# hosts 1 and 2 (`$ping12`) and between hosts 3 and 2 (`$ping32`).
restart_setup() { # [K=V...]
  mesh_up 3 "$@"
  local number
  for number in 1 2 3; do
    network "$number" web --subnet 10.40.0.0/16
    run "$number" "c$number" web --ip "10.40.0.$number"0 --restart always
  done
  all_reach_all 1:c1:10.40.0.10 2:c2:10.40.0.20 3:c3:10.40.0.30
  restart_pings
}

restart_pings() {
  all_go_best_ways
  ping12=$WORK/ping12 ping32=$WORK/ping32
  ping_start 2 c2 10.40.0.10 "$ping12"
  ping_start 3 c3 10.40.0.20 "$ping32"
}

assert_nothing_lost() { # N FILE WHO
  local lost
  lost=$(ping_stop "$1" "$2")
  echo "$lost of $(awk '/packets transmitted/ {print $1}' "$2") replies lost $3"
  assert_at_most "$lost" 1 "replies lost $3"
}

# Host N's peers are back within ten seconds of its engine answering, and its container is reachable.
back_soon() { # N
  local begin peers
  begin=$(now_ms)
  wait_for 10 has_connections "$1" 2
  peers=$(($(now_ms) - begin))
  wait_for 10 reaches 2 c2 "10.40.0.$1"0
  reaches "$1" "c$1" 10.40.0.20
  echo "host$1: peers back after $peers ms, its container after $(($(now_ms) - begin)) ms"
}
