# Helpers for all cases: hosts, the daemon, networks, containers, polling and assertions. Source
# this file, then call mesh_up or swarm_up.
# shellcheck shell=bash
set -euo pipefail

LIB=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
CLIENTS=$(cd "$LIB/../clients" && pwd)
REPO=$(cd "$LIB/../../.." && pwd)
export LAB=${LAB:-test} PLUGIN=${PLUGIN:-weaveworks/net-plugin:latest}
BUNDLE=${BUNDLE:-$REPO/plugin}
UNDERLAY=192.168.77
# The programs that `make test-deps` installs outside PATH.
# shellcheck disable=SC2034 # The cases read it.
TOOLS=/opt/weave-net-tools
# Scratch directory. run.sh also stores its logs here.
WORK=/tmp/weave-lab-tests/$LAB
mkdir -p "$WORK"
# The crashes that have been found so far; see crashes.sh.
CRASHES=$WORK/crashes
# How long a recovery must last. The daemon's repairs run every 2 s, so this includes one.
STABLE_SECONDS=3

# This also reports a failure inside `$(...)`, which does not stop the case. run.sh looks for it.
trap 'echo "failed with exit code $? at ${BASH_SOURCE[0]##*/}:$LINENO: $BASH_COMMAND" >&2' ERR
set -o errtrace

fail() { echo "failed: $*" >&2; exit 1; }
. "$LIB/enter.sh"
. "$LIB/crashes.sh"

# Starts the next part of a long case. run.sh reports each part by this name.
scenario() { echo "scenario: $*"; } # NAME

# Replaces `grep -q` at the end of a pipeline. That exits at the first match, so the writer may get
# SIGPIPE and fail the pipeline under `pipefail`. Without -q, grep drains its input.
matches() { # GREP-ARGS... PATTERN
  [[ -n ${*: -1} ]] || fail 'matches: an empty pattern would match every line'
  grep "$@" >/dev/null
}

# ---- hosts ------------------------------------------------------------------------------------------

# Runs lab.sh. Looks for crashes first if the command deletes logs.
lab() { # COMMAND...
  case $1 in down | poweroff | reboot) record_crashes ;; esac
  "$LIB/../lab.sh" "$@"
}

# Runs docker on host N.
d() { # N ARGS...
  # It exits too soon to benefit from garbage collection or a second thread.
  local -x GOGC=800 GOMAXPROCS=1
  case ${*:2:2} in
    'service update' | 'service scale' | 'service rollback' | 'node update' | 'node promote' | 'node demote')
      retry_conflicts on "$1" docker "${@:2}" ;;
    *) on "$1" docker "${@:2}" ;;
  esac
}

# Repeats a command that reads and then writes a swarm object, if swarm has changed the object in
# between. Swarm makes such changes by itself, for example when the previous update completes.
retry_conflicts() { # CMD...
  local errors code
  for _ in 1 2 3 4 5; do
    code=0
    { errors=$(trap - ERR; "$@" 2>&1 >&3) || code=$?; } 3>&1
    [[ $code != 0 && $errors == *'update out of sequence'* ]] || break
  done
  [[ -z $errors ]] || echo "$errors" >&2
  return $code
}

host_numbers() { # of all hosts, running or not
  local dir
  for dir in "$RUN"/host*; do [[ ! -d $dir ]] || echo "${dir##*/host}"; done
}

# The run.sh template that lab_up starts from: `image` has the test image, and `plugin` also has the
# plugin, created but disabled, as after `weave setup`. Docker compresses each plugin that it creates,
# which takes seconds of CPU time, so only the cases that test an installation choose `image`.
template=plugin

# Runs this case on the given engine unless ENGINE is set. The templates belong to the default one.
prefer_engine() { # VERSION
  [[ -n ${ENGINE:-} ]] || export ENGINE=$1 LAB_TEMPLATES=
}

lab_up() { # N: hosts with the test image
  LAB_TEMPLATE=${LAB_TEMPLATES:+$LAB_TEMPLATES/$template} lab up "$1"
  lab image
}

# Makes the hosts that are installed or launched from now on use VXLAN, which unlike the tunnel
# keeps forwarding without the daemon.
trust_underlay() { export WEAVE_TRUSTED_SUBNETS=$UNDERLAY.0/24; }

# Starts N connected hosts with the plugin and the given settings.
mesh_up() { # N [K=V...]
  lab_up "$1"
  plugin_up "$1" "${@:2}"
}

plugin_up() { # N [K=V...]
  lab plugin all install "WEAVE_PEERS=$(peer_list "$1")" "${@:2}"
  mesh_ready "$1"
}

# Starts a swarm of N hosts with the plugin. Host 1 is the manager.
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

# Tasks are only scheduled on nodes known to have the plugin. Nodes report it every 20 seconds
# (tests/findings/swarm_learns_of_a_plugin_late.sh).
plugin_known_to_swarm() { # N
  d 1 node inspect -f '{{range .Description.Engine.Plugins}}{{.Type}} {{.Name}}{{"\n"}}{{end}}' "host$1" | matches -i "^network.*$PLUGIN"
}

# Runs a command in the namespace that connects the hosts, which some cases turn into a router.
router() { ip netns exec "weave-lab-$LAB" "$@"; } # CMD...

peer_list() { # N
  local number list=()
  for ((number = 1; number <= $1; number++)); do list+=("$UNDERLAY.$number"); done
  echo "${list[*]}"
}

# ---- the daemon -------------------------------------------------------------------------------------

weave() { on "$1" timeout 60 "$BUNDLE/rootfs/weave" "${@:2}"; } # N ARGS...: the command line on host N
report() { on "$1" curl -sf --max-time 60 http://127.0.0.1:6782/report; }
status() { on "$1" curl -sf --max-time 60 http://127.0.0.1:6782/status; }

# Formats host N's report with a Go template. Use this for polling: jq takes ten times longer to
# start.
value() { weave "$1" report -f "$2"; } # N TEMPLATE

assert_report_matches_schema() { # N
  weave "$1" report --json >"$WORK/report.json"
  /usr/bin/python3 -W ignore -m jsonschema --instance "$WORK/report.json" "$REPO/docs/report.schema.json" ||
    fail "the report of host$1 does not match docs/report.schema.json"
}

# Prints a list of warnings from host N's report, one in each line.
warnings_in() { value "$1" "{{range .$2}}"'{{.message}}; {{.remedy}}{{"\n"}}{{end}}'; } # N FIELD

# Prints what host N has found by itself, without the warnings that other hosts report.
warning_lines() { { warnings_in "$1" own_warnings && warnings_in "$1" warnings; } | awk '!/^on / && !seen[$0]++'; }

# Prints those with a code, or all for `any`. Fails for an unknown code, and while the daemon does not respond.
warnings_with() { # N CODE
  [[ $2 == any ]] || grep -qF "= \"$2\"," "$REPO/crates/common/src/warnings/code.rs" || fail "no warning has the code $2"
  local all
  all=$(value "$1" '{{range .own_warnings}}{{.code}} {{.message}}; {{.remedy}}{{"\n"}}{{end}}{{range .warnings}}{{.code}} {{.message}}; {{.remedy}}{{"\n"}}{{end}}') &&
    awk -v code="$2" '$2 != "on" && (code == "any" || $1 == code)' <<<"$all"
}

# Whether such a warning exists, and mentions a detail such as a container's name.
has_warning() { warnings_with "$1" "$2" | matches -F -- "${3:-$2}"; } # N CODE [DETAIL]
has_no_warning() { local all; all=$(warnings_with "$1" "$2") && [[ $all != *"${3:-$2}"* ]]; } # N CODE [DETAIL]
has_outage() { weave "$1" report --json | jq -e --arg code "$2" 'any(.warnings[]; .code == $code and .outage)' >/dev/null; } # N CODE

code_of_first_warning() { weave "$1" report --json | jq -r '.warnings[0].code'; } # N

# Asserts that host N lists no warning. Those of other hosts end late.
assert_no_warnings() { wait_for 5 prints '' unexpected_warnings "$1"; } # N
unexpected_warnings() { warnings_in "$1" warnings | sed '/^$/d'; }

# Like the above for all of `weave status`, which also has the warnings of other hosts.
status_shows() { weave "$1" status | matches -F -- "$2"; } # N TEXT
status_omits() { local all; all=$(weave "$1" status) && [[ $all != *"$2"* ]]; } # N TEXT

# Prints the number of peers connected to host N, or nothing if its daemon does not respond.
connections() {
  value "$1" '{{range .mesh.connections}}{{if eq .state "established"}}{{.peer}}{{"\n"}}{{end}}{{end}}' |
    awk '$0 && !seen[$0]++ {count++} END {if (NR) print count + 0}'
}
has_connections() { [[ $(connections "$1") == "$2" ]]; }

# Admits hosts that MEMBER has not named, or that were reset, by their IDs.
admit() { # MEMBER N...
  local number
  for number in "$@"; do wait_for 15 value "$number" '{{.mesh.id}}'; done
  for number in "${@:2}"; do weave "$1" connect "$(value "$number" '{{.mesh.id}}')" >/dev/null; done
}

mesh_ready() { # N: waits for a full mesh
  local number
  for ((number = 1; number <= $1; number++)); do wait_for 15 has_connections "$number" $(($1 - 1)); done
}

# Prints the transport from host N to host M, and the reason for it.
transport() { value "$1" "{{range .transports}}{{if eq .nickname \"host$2\"}}{{.transport}} {{.reason}}{{end}}{{end}}"; }
uses_transport() { [[ $(transport "$1" "$2") == "$3"* ]]; } # N M TRANSPORT [REASON...]

# Succeeds if host N uses the preferred transport to every peer.
uses_preferred_transports() { # N
  local ways
  ways=$(value "$1" '{{range .transports}}{{.transport}} {{.reason}}{{"\n"}}{{end}}')
  [[ -n $ways ]] && ! grep -vqE '^(vxlan|tunnel .*(trust|password))' <<<"$ways"
}

# Waits for the preferred transports on all hosts. A busy peer is reached through the tunnel until
# VXLAN probes succeed, and the tunnel would not survive a daemon restart.
wait_for_preferred_transports() {
  local number
  for number in $(host_numbers); do wait_for 20 uses_preferred_transports "$number"; done
}

plugin_enabled() { [[ $(d "$1" plugin inspect -f '{{.Enabled}}' "$PLUGIN") == true ]]; }

# Prints the daemon's PID on host N. The supervisor does not match, as it has no further arguments.
daemon_pid() { on "$1" pgrep -f '^/weave plugin .'; }

# Stops or continues the daemon together with its supervisor, which would otherwise replace it.
signal_plugin() { on "$1" sh -ec 'kill "-$0" $(ps -o ppid= -p "$1") "$1"' "$2" "$(daemon_pid "$1")"; } # N STOP|CONT

# ---- networks and containers ------------------------------------------------------------------------

network() { # N NAME [ARGS...]
  d "$1" network create -d "$PLUGIN" "${@:3}" "$2" >/dev/null
}

has_scope() { [[ $(value "$1" '{{.scope.effective}}') == "$2" ]]; } # N SCOPE

# Creates a local-scope network on hosts 1 to N. Each host gets its own IP range, because the
# engines' built-in IPAM drivers do not coordinate.
local_network() { # N NAME SUBNET-PREFIX(a.b) [ARGS...]
  local number
  for ((number = 1; number <= $1; number++)); do
    network "$number" "$2" --subnet "$3.0.0/16" --ip-range "$3.$number.0/24" "${@:4}"
  done
}

run() { # N NAME NETWORK [ARGS...]: a long-running container
  d "$1" run -d --name "$2" --network "$3" "${@:4}" lab >/dev/null
}

# Like run, for retrying: a container that has failed to start keeps its name.
run_anew() { d "$1" rm -f "$2" >/dev/null 2>&1 || true; run "$@"; }

# Adds `--runtime slow` to host N, which delays container starts by SECONDS.
slow_runtime() { # N SECONDS
  add_slow_runtime "$1" "$2" create runc
}

# Adds the runtime `slow` to host N: a runc that sleeps first if it is given ARGUMENT.
add_slow_runtime() { # N SECONDS ARGUMENT DEFAULT-RUNTIME
  local program=$WORK/slow-runc-$1 config
  printf '#!/bin/sh\ncase " $* " in *" %s "*) sleep %s ;; esac\nexec runc "$@"\n' "$3" "$2" >"$program"
  chmod +x "$program"
  printf -v config '{"default-runtime": "%s", "runtimes": {"slow": {"path": "%s"}}}' "$4" "$program"
  on "$1" sh -c 'echo "$1" >/etc/docker/daemon.json; kill -HUP "$(cat /run/docker.pid)"' - "$config"
  wait_for 10 knows_slow_runtime "$1"
}
knows_slow_runtime() { d "$1" info -f '{{json .Runtimes}}' | matches '"slow"'; }

address() { # N CONTAINER NETWORK
  d "$1" inspect -f "{{(index .NetworkSettings.Networks \"$3\").IPAddress}}" "$2"
}

interface() { # N CONTAINER ADDRESS: the interface that has the address
  d "$1" exec "$2" /usr/bin/ip -o -4 addr show | awk -v a="$3" 'index($4, a "/") == 1 {print $2}'
}

reaches() { # N CONTAINER ADDRESS: tries five pings, as replies may be late
  d "$1" exec "$2" sh -c 'for try in 1 2 3 4 5; do ping -c 1 -W 2 "$0" && exit; done; exit 1' "$3" >/dev/null
}

# Like `recovers`, for pings: waits for a reply, and then asserts that the replies keep coming.
assert_reachable_again() { # N CONTAINER ADDRESS
  local pings=$WORK/stable
  wait_for 10 reaches "$@"
  # With -w, ping continues until it has that many replies, however late they are.
  on "$1" nsenter -t "$(container_pid "$1" "$2")" -n ping -n -i 0.1 -c $((STABLE_SECONDS * 10)) -w 120 "$3" >"$pings" ||
    fail "$2 lost $3 again: $(tail -n 4 "$pings")"
  assert_at_most "$(missing_replies "$pings")" 1 "replies from $3 that $2 lost after the recovery"
}

# Prints how many replies are missing from the output of ping, up to the last one that it has.
missing_replies() { # FILE
  awk '/bytes from/ && match($0, /icmp_seq=[0-9]+/) {seq = substr($0, RSTART + 9, RLENGTH - 9) + 0
      if (!seen[seq]++) answered++
      if (seq > last) last = seq}
    END {print last - answered}' "$1"
}

# Succeeds if pings get no reply or have no route. Any other error, such as a missing container or
# address, fails the case. A missing reply does not prove isolation; see assert_isolated.
reaches_not() { # N CONTAINER ADDRESS
  local output
  [[ $3 =~ ^[0-9]+(\.[0-9]+){3}$|^[0-9a-f]*:[0-9a-f:]+$ ]] || fail "reaches_not: '$3' is not an address"
  d "$1" exec "$2" /usr/bin/ip -o addr show scope global | matches . ||
    fail "reaches_not: $2 on host$1 is not running or has no address"
  if output=$(d "$1" exec "$2" ping -c 5 -i 0.1 -W 2 "$3" 2>&1); then
    echo "$2 reaches $3" >&2
    return 1
  fi
  [[ $output == *' 0 packets received'* || $output == *'Network is unreachable'* ]] ||
    fail "reaches_not: $2 on host$1 could not ping $3: $output"
}

# Asserts that nothing from the sender arrives in the victim while it pings the victim's address.
# Captures at the victim, so that a leak in one direction is detected too.
assert_isolated() { # N SENDER M VICTIM ADDRESS [PING-ARGS...]
  local frames=$WORK/isolated payload=leak${EPOCHREALTIME: -6} sender victim macs capture output mac
  sender=$(container_pid "$1" "$2") victim=$(container_pid "$3" "$4")
  [[ -n $(interface "$3" "$4" "$5") ]] || fail "assert_isolated: $4 does not have the address '$5'"
  # This omits the interface on docker_gwbridge, which the two may legitimately share.
  macs=$(d "$1" inspect -f '{{range .NetworkSettings.Networks}}{{.MacAddress}} {{end}}' "$2")
  [[ $macs == *:* ]] || fail "assert_isolated: $2 has no interface"
  : >"$frames.log"
  on "$3" nsenter -t "$victim" -n tcpdump --immediate-mode -Alnei any 'arp or icmp' >"$frames" 2>"$frames.log" &
  capture=$!
  wait_for 5 grep -q 'listening on' "$frames.log"
  # The payload is unique to this call. If the victim was the sender of an earlier one, its kernel
  # quotes those pings in ICMP errors to itself when ARP times out, which may be now.
  output=$(on "$1" nsenter -t "$sender" -n ping -n -c 5 -i 0.1 -W 2 -p "$(hex "$payload")" "${@:6}" "$5" 2>&1) &&
    fail "$2 reaches $4"
  [[ $output == *' packets transmitted, 0 received'* ]] || fail "assert_isolated: $2 could not ping $5: $output"
  # The marker shows that the capture works.
  on "$3" nsenter -t "$victim" -n ping -n -c 1 -p "$(hex marker)" 127.0.0.1 >/dev/null
  wait_for 5 grep -q marker "$frames"
  on "$3" pkill -f '^tcpdump .* arp or icmp$'
  wait "$capture" || true
  if grep -B 1 "$payload" "$frames"; then fail "a packet from $2 arrived in $4"; fi
  for mac in $macs; do
    if grep -F "$mac" "$frames"; then fail "a frame from $2 arrived in $4"; fi
  done
}

# Pings from a container, and prints what its host's underlay carries: `plaintext` or `ciphertext`.
underlay_shows() { # N CONTAINER ADDRESS
  local packets=$WORK/underlay capture
  : >"$packets.log"
  on "$1" tcpdump --immediate-mode -qAlni eth0 udp >"$packets" 2>"$packets.log" &
  capture=$!
  wait_for 5 grep -q 'listening on' "$packets.log"
  wait_for 10 on "$1" nsenter -t "$(container_pid "$1" "$2")" -n ping -n -c 3 -i 0.2 -w 3 -s 777 -p "$(hex readable)" "$3"
  wait_for 5 grep -qE 'length (7[89]|8[0-9])[0-9]' "$packets"
  on "$1" pkill -f '^tcpdump .* eth0 udp$'
  wait "$capture" || true
  if grep -q readable "$packets"; then echo plaintext; else echo ciphertext; fi
}

hex() { printf %s "$1" | od -An -tx1 | tr -d ' \n'; } # TEXT

# Pings with the largest packet that the MTU allows, with fragmentation prohibited.
reaches_with_mtu() { # N CONTAINER ADDRESS MTU
  on "$1" nsenter -t "$(container_pid "$1" "$2")" -n ping -c 1 -w 10 -M 'do' -s $(($4 - 28)) "$3" >/dev/null
}

# Sends data to an iperf3 server, or receives it with -R. There is no overall timeout, but the
# transfer fails after 30 s without progress.
transfer() { # N CONTAINER ADDRESS [-R] [ARGS...]
  local idle=--snd-timeout tries begin output code
  [[ ${4:-} != -R ]] || idle=--rcv-timeout
  for ((tries = 0; tries < 60; tries++)); do
    begin=$(now_ms) code=0
    output=$(d "$1" exec "$2" iperf3 -c "$3" "${@:4}" $idle 30000) || code=$?
    # Retry immediate failures: the server may still be busy with the previous client.
    ((code != 0 && $(now_ms) - begin < 1000)) || break
    pause 0.5
  done
  echo "$output"
  return $code
}

# Asserts that all containers, given as N:CONTAINER:ADDRESS, reach each other.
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

# Starts 20 pings per second in a container's network namespace. This bypasses Docker, so it
# survives engine and plugin restarts. `ping_stop N FILE` prints the number of lost replies.
ping_start() { # N CONTAINER ADDRESS FILE
  local pid
  pid=$(container_pid "$1" "$2")
  on "$1" nsenter -t "$pid" -n ping -n -i 0.05 -W 1 "$3" >"$4" 2>&1 &
  wait_for 5 grep -q 'bytes from' "$4"
}

ping_stop() { # N FILE
  on "$1" pkill -INT -x ping
  wait_for 5 grep -q 'packets transmitted' "$2"
  # Packets sent in the last second may still be in flight.
  awk -v missing="$(missing_replies "$2")" \
    '/packets transmitted/ {late = $1 - $4 - missing; print missing + (late > 20 ? late : 0)}' "$2"
}

running_tasks() { # SERVICE
  d 1 service ps -q -f desired-state=running --format '{{.CurrentState}}' "$1" | grep -c '^Running' || true
}

has_running_tasks() { [[ $(running_tasks "$1") == "$2" ]]; }

# Polls for the tasks, because the Docker CLI waits five extra seconds for a service to converge.
service() { # NAME NETWORK REPLICAS [ARGS...]
  d 1 service create -d --no-resolve-image --endpoint-mode dnsrr --name "$1" --network "$2" --replicas "$3" "${@:4}" lab >/dev/null
  wait_for 60 has_running_tasks "$1" "$3"
}

# Prints the ID of a container on host N that runs a task of the service.
task_container() { d "$1" ps -q -f "label=com.docker.swarm.service.name=$2" | sed -n 1p; }

lookup() { # N CONTAINER NAME: all addresses, sorted
  d "$1" exec "$2" getent ahostsv4 "$3" | awk '$2 == "STREAM" {print $1}' | sort -u
}

# ---- measurements --------------------------------------------------------------------------------

# Prints the duration of `docker run --rm` in milliseconds, measured on host N.
run_milliseconds() { # N NETWORK
  on "$1" bash -c 'begin=$EPOCHREALTIME; docker run --rm --network "$1" lab true || exit; end=$EPOCHREALTIME
    echo $(((${end/[.,]/} - ${begin/[.,]/}) / 1000))' - "$2"
}

# Prints the median of the input, which has one number per line.
median() { sort -n | awk '{v[NR] = $1} END {print NR % 2 ? v[(NR + 1) / 2] : (v[NR / 2] + v[NR / 2 + 1]) / 2}'; }

# ---- waiting and asserting ----------------------------------------------------------------------------

# Prints the timeout, in milliseconds on the limit_ms clock, for an operation that takes SECONDS on
# an idle machine: 3 * SECONDS + 20 s. Disk I/O and scheduling can each add ten seconds.
patience_ms() { echo $(($1 * 3000 + 20000)); } # SECONDS

# Polls until the command succeeds. On timeout (see patience_ms), prints its output and fails. The
# interval backs off to a fifth of the elapsed real time, up to a second, which leaves the CPU to
# other lanes.
wait_for() { # SECONDS CMD...
  local seconds=$1 begin waited rest limit started=${EPOCHREALTIME/[.,]/}
  limit=$(patience_ms "$1")
  shift
  begin=$(limit_ms)
  until "$@" >"$WORK/wait" 2>&1; do
    waited=$(($(limit_ms) - begin))
    if ((waited > limit)); then
      cat "$WORK/wait" >&2
      fail "timed out after $waited ms (nominal limit $seconds s): $*"
    fi
    rest=$(((${EPOCHREALTIME/[.,]/} - started) / 5000))
    printf -v rest 0.%03d $((rest < 50 ? 50 : rest > 999 ? 999 : rest))
    pause "$rest"
  done
}

# Asserts that the command keeps succeeding for SECONDS.
stays() { # SECONDS CMD...
  local seconds=$1 deadline
  shift
  deadline=$(($(now_ms) + seconds * 1000))
  while (($(now_ms) < deadline)); do
    "$@" || fail "condition stopped holding: $*"
    pause 0.2
  done
}

# Replaces wait_for after a fault, because one success does not show that an outage is over. The
# command must make a single attempt, with a timeout that a busy machine can meet.
recovers() { # SECONDS CMD...
  wait_for "$@"
  stays $STABLE_SECONDS "${@:2}" >/dev/null
}

now_ms() { echo $((${EPOCHREALTIME/[.,]/} / 1000)); }

# The clock for timeouts. It runs at a quarter speed while any process is waiting for a CPU (Linux,
# Documentation/accounting/psi.rst), so timeouts stretch on a busy machine.
limit_ms() {
  local stalled=total=0
  [[ ! -r /proc/pressure/cpu ]] || read -r _ _ _ _ stalled </proc/pressure/cpu
  echo $(((${EPOCHREALTIME/[.,]/} - ${stalled#total=} * 3 / 4) / 1000))
}

# Detects a hang: fails if the command took longer than patience_ms allows. SECONDS itself is not
# checked.
within() { # SECONDS CMD...
  local seconds=$1 begin took
  shift
  begin=$(limit_ms)
  "$@"
  took=$(($(limit_ms) - begin))
  ((took <= $(patience_ms "$seconds"))) || fail "took $took ms (nominal limit $seconds s): $*"
}

# The output of a failed command is usually empty, so none of these accepts an empty value.
assert_eq() { # ACTUAL EXPECTED [WHAT]
  [[ -n $2 ]] || fail "${3:-values}: the expected value is empty; use assert_empty if that is intended"
  [[ $1 == "$2" ]] || fail "${3:-values}: expected '$2', got '$1'"
}
assert_ne() { [[ -n $1 && -n $2 && $1 != "$2" ]] || fail "${3:-values}: expected two different values, got '$1' and '$2'"; }
assert_at_most() { [[ $1 =~ ^-?[0-9]+$ && $1 -le $2 ]] || fail "${3:-value}: expected at most $2, got '$1'"; }
assert_contains() { [[ -n $2 && $1 == *"$2"* ]] || fail "expected '$2' in: $1"; }

# These run the command themselves, so that its failure cannot pass for an absence.
prints() { # EXPECTED CMD...
  local output
  output=$("${@:2}") || { echo "exit code $? from: ${*:2}"; return 1; }
  [[ $output == "$1" ]] || { echo "expected '$1', got '$output'"; return 1; }
}

# Succeeds if the command prints something, and something else than before.
has_changed() { # OLD CMD...
  local output
  output=$("${@:2}") && [[ -n $1 && -n $output && $output != "$1" ]]
}

# Succeeds if the command succeeds, and no line of its output matches the extended pattern.
omits() { # PATTERN CMD...
  local output code=0
  output=$("${@:2}") || { echo "exit code $? from: ${*:2}"; return 1; }
  grep -E -- "$1" <<<"$output" || code=$?
  # With an invalid pattern, grep exits with 2.
  ((code == 1))
}

assert_empty() { prints '' "$@" || fail "expected success without output from: $*"; } # CMD...
assert_omits() { omits "$@" || fail "expected success without '$1' from: ${*:2}"; } # PATTERN CMD...

# Asserts that the command fails and that its output contains WORDS.
assert_refused() { # WORDS CMD...
  local words=$1 output
  shift
  if output=$("$@" 2>&1); then fail "expected the command to fail: $*"; fi
  assert_contains "$output" "$words"
}

# ---- leak checks after each case -----------------------------------------------------------------

links_in_weave_namespace() { # N
  on "$1" sh -c '[ ! -e /run/netns/weave ] || ip -n weave -o link show' | awk -F': ' '$2 !~ /^lo(@|$)/ {print $2}'
}

assert_no_vxlan_device() { assert_omits '^v[xy]-' links_in_weave_namespace "$1"; } # N
no_links_left() { prints '' links_in_weave_namespace "$1"; } # N

# Checks the host namespace. A veth on a Docker bridge belongs to Docker, which attaches it shortly
# after creating it.
no_veths_left() { # N
  local links
  links=$(on "$1" ip -o link show type veth) || return 1
  ! grep -vE ' eth0@| master docker' <<<"$links"
}

# Checks only ports, since bridges remain as long as their networks exist.
no_ports_left() { omits '^vp' links_in_weave_namespace "$1"; } # N

# Only a node's own engine deletes a swarm's network there, as it stops or removes a task, and it
# never retries. `docker network rm` does not, even on that manager (moby, `deleteNetwork` in
# network_routes.go). The network's devices must stay for as long as the engine has it.
assert_no_links_left() { # N
  local leaked
  # The subshell keeps a timeout from ending the case.
  if (wait_for 5 no_links_left "$1") 2>/dev/null; then return; fi

  leaked=$(leaked_links "$1")
  [[ -z $leaked ]] ||
    fail "links left on host$1: $(xargs <<<"$leaked"); its engine lists: $(d "$1" network ls --format '{{.Name}}' | xargs)"
  echo "skipped: the check for devices of these networks, which the engine of host$1 still has:" \
    "$(retained_networks "$1" | xargs)"
}

is_swarm_manager() { [[ $(d "$1" info -f '{{.Swarm.ControlAvailable}}' 2>/dev/null) == true ]]; } # N

# Prints the IDs of the plugin's swarm networks that a node's engine still has. A manager also lists
# those of all other nodes, unless residue_check has removed them through host1.
retained_networks() { # N
  if is_swarm_manager "$1" && ! is_swarm_manager 1; then return; fi
  d "$1" network ls -q --no-trunc -f "driver=$PLUGIN" -f scope=swarm
}

# Prints all links but the bridges and tunnel devices of the retained networks. Their names end like
# that of the bridge, whose alias has the network's ID.
leaked_links() { # N
  local id tag links
  links=$(links_in_weave_namespace "$1") || return 1
  for id in $(retained_networks "$1"); do
    tag=$(on "$1" ip -n weave -o link show | sed -n "s/^[0-9]*: br-\([^:]*\):.* swarm:$id .*/\1/p")
    links=$(sed -E "/^(br|v[uxy])-${tag}p?(@|\$)/d" <<<"$links")
  done
  echo "$links"
}

# An engine takes a moment to reap its child processes.
no_zombies_left() { omits '^ *[0-9]+ +Z' on "$1" ps -eo pid=,stat=,comm=; } # N

clean_host() { # N: no containers, no networks of ours
  local ids
  ids=$(d "$1" ps -aq)
  [[ -z $ids ]] || d "$1" rm -f $ids >/dev/null
  remove_networks "$1" -f scope=local
}

# Removes the plugin's networks. Each attempt lists them again, because a plugin that has just
# started creates and removes a temporary network. A retained one stays listed, but is not found.
remove_networks() { # N [FILTERS...]
  local ids errors
  ids=$(d "$1" network ls -q -f "driver=$PLUGIN" "${@:2}") || return 1
  if [[ -z $ids ]] || errors=$(d "$1" network rm $ids 2>&1 >/dev/null); then return; fi
  ! grep -vE 'network [^ ]+ not found$|No such network|^exit status' <<<"$errors" >&2
}

residue_check() {
  local number services='' is_manager=false engines=()
  for number in $(host_numbers); do
    ! on "$number" curl -sf --unix-socket /run/docker.sock http://docker/_ping >/dev/null 2>&1 || engines+=("$number")
  done
  if is_swarm_manager 1; then is_manager=true; fi
  if [[ $is_manager == true ]]; then
    services=$(d 1 service ls -q)
    [[ -z $services ]] || d 1 service rm $services >/dev/null
  fi
  for number in "${engines[@]}"; do wait_for 20 clean_host "$number"; done
  [[ -z $services ]] || wait_for 20 no_tasks_left "${engines[@]}"
  [[ $is_manager != true ]] || wait_for 20 remove_networks 1
  for number in "${engines[@]}"; do
    assert_no_links_left "$number"
    wait_for 5 no_veths_left "$number"
    wait_for 5 no_zombies_left "$number"
  done
}

no_tasks_left() { # [N...]: all hosts by default
  local number numbers=${*:-$(host_numbers)}
  for number in $numbers; do prints '' d "$number" ps -aq || return 1; done
}

# ---- restarts -------------------------------------------------------------------------------------------

# Sets up three hosts with one container each, and continuous pings between hosts 1 and 2
# (`$ping12`) and hosts 3 and 2 (`$ping32`).
restart_setup() { # [K=V...]
  trust_underlay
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
  wait_for_preferred_transports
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

# Waits until host N has reconnected to its peers and its container is reachable, and stays so.
wait_for_recovery() { # N
  local begin peers
  begin=$(now_ms)
  wait_for 10 has_connections "$1" 2
  peers=$(($(now_ms) - begin))
  wait_for 10 reaches 2 c2 "10.40.0.$1"0
  echo "host$1: peers back after $peers ms, its container after $(($(now_ms) - begin)) ms"
  assert_reachable_again "$1" "c$1" 10.40.0.20
  has_connections "$1" 2 || fail "host$1 has lost a peer again"
}
