#!/usr/bin/env bash
# Measures the cost of many remote containers to one host. A real daemon and engine connect to
# simulated hosts (benches/crowd), and by default all containers share its network.
# usage: crowd.sh BINARY...      static `weave` binaries, measured in sequence
#   CONTAINERS="0 1000 10000 100000"   numbers of remote containers
#   HOSTS=1000       number of simulated hosts
#   NAMES=1          enable weaveDNS on all hosts
#   POLICY=1         give every container a network policy
#   NETWORKS=100     spread the containers over networks, of which the real host has one
#   CHANGES=30       number of container starts and stops, one per second
#   ENCRYPTED=1      encrypt the network, so that frames use the tunnel
#   PROFILES=DIR     record for `perf report -i DIR/FILE --symfs DIR`; needs perf and symbols
set -euo pipefail
(($# > 0)) || { sed -n '2,13s/^# //p' "$0" >&2; exit 2; }
cd "$(dirname "$0")/.."
CONTAINERS=${CONTAINERS:-0 1000 10000 100000}
. benches/lib/crowd.sh
if (($# > 1)) || [[ $CONTAINERS == *' '* ]]; then
  for count in $CONTAINERS; do
    for binary; do
      echo "== $binary, $count containers elsewhere"
      CONTAINERS=$count "$0" "$binary"
    done
  done
  exit
fi
binary=$(realpath "$1") count=$CONTAINERS
hosts=${HOSTS:-1000} changes=${CHANGES:-30} networks=${NETWORKS:-1}
export LAB=${LAB:-crowd} PLUGIN=weaveworks/net-plugin:latest
work=$(mktemp -d)
export BUNDLE=$work/bundle

lab() { tests/lab/lab.sh "$@"; }
. tests/lab/lib/enter.sh

started=()
clean() {
  trap - EXIT INT TERM
  ((${#started[@]} == 0)) || kill "${started[@]}" 2>/dev/null || true
  crowd_stop
  lab down >/dev/null 2>&1 || true
  rm -rf "$work"
}
trap clean EXIT
trap 'exit 1' INT TERM

# ---- the real and the simulated hosts ------------------------------------------------------------

mkdir -p "$BUNDLE"
cp -a plugin/. "$BUNDLE"
install -m 755 "$binary" "$BUNDLE/rootfs/weave"
lab up 1
lab image
lab plugin 1 install "WEAVE_PASSWORD=WEAVEKEY-1-$(printf 'A%.0s' {1..43})" WEAVE_TRUSTED_SUBNETS=0.0.0.0/0 ${NAMES:+WEAVE_DNS=true}
for pid in $(pgrep -f '^/weave plugin'); do ! grep -q "/weave-lab/$LAB/host1/" "/proc/$pid/cgroup" || daemon=$pid; done

crowd_start "$work" "$hosts" "$count" ${NAMES:+names} ${POLICY:+policy} "networks=$networks"
crowd_route 1
echo "$count containers on $hosts hosts, which know each other after $ready s"

# ---- measuring -------------------------------------------------------------------------------------------

calc() { awk "BEGIN {printf \"%.${2:-0}f\", $1}"; }
median() { sort -n | awk '{v[NR] = $1} END {print NR ? v[int((NR + 1) / 2)] : "?"}'; }

# Waits until the daemon has been idle for three seconds.
rest() {
  local before quiet=0
  ask cpu "$daemon"
  while ((quiet < 6)); do
    before=$answer
    sleep 0.5
    ask cpu "$daemon"
    if ((answer - before > 25000000)); then quiet=0; else quiet=$((quiet + 1)); fi
  done
}

begin() { ask cpu "$daemon"; since=$EPOCHREALTIME spent=$answer; }

# Prints the daemon's CPU milliseconds since `begin`, minus IDLE milliseconds per second.
spent() { # [IDLE]
  ask cpu "$daemon"
  calc "($answer - $spent) / 1000000 - ($EPOCHREALTIME - $since) * ${1:-0}" 1
}

profile() { # FILE CMD...
  [[ -n ${PROFILES:-} ]] || { "${@:2}"; return; }
  # perf looks for the binary under the path that it has on the lab's host.
  install -D "$binary" "$PROFILES$(awk '/r-xp.*weave$/ {print $6; exit}' "/proc/$daemon/maps")"
  perf record -q -e cpu-clock -F 4999 -p "$daemon" -o "$PROFILES/$1" 2>/dev/null &
  local profiler=$!
  "${@:2}"
  kill -INT $profiler
  wait $profiler || true
}

idle() { begin; sleep 30; idle=$(calc "$(spent) / 30" 2); }

# Sets `each` to the CPU milliseconds per change.
change() { # PAUSE CHANGES
  begin
  ask change "$1" "$2"
  starts=$answer
  rest
  each=$(calc "$(spent "$idle") / $2" 2)
}

# Prints the median and maximum delay, in seconds, from a container's announcement to its FDB entry.
delays() {
  awk -v starts="$starts" 'BEGIN {n = split(starts, s, " "); for (i = 1; i < n; i += 2) at[s[i]] = s[i + 1]}
    /^Timestamp:/ {split($5, t, ":"); now = t[1] * 3600 + t[2] * 60 + t[3] + $7 / 1000000}
    / master / && $1 in at {print now - at[$1]; delete at[$1]}' "$work/fdb" | sort -n |
    awk '{v[NR] = $1} END {printf "%.3f s, at most %.3f s (%d)", v[int((NR + 1) / 2)], v[NR], NR}'
}

took() { # CMD...: milliseconds
  local begin=$EPOCHREALTIME
  "$@" >/dev/null 2>&1 || echo "failed: $*" >&2
  calc "($EPOCHREALTIME - $begin) * 1000"
  echo
}
run() { took on 1 docker run --rm --network "$1" lab true; }
weave() { took on 1 "$BUNDLE/rootfs/weave" "$@"; }

# Checks the FDB for a sample of the containers on the first network. A full dump would block
# the daemon for seconds.
in_bridge() {
  local bridge
  bridge=$(nsenter --net="$namespace" ip -br link show type bridge | cut -d' ' -f1)
  awk -v count="$count" -v step=$((networks > 1 ? 4 * networks : 97)) -v bridge="$bridge" 'BEGIN {for (n = 2; n <= count + 2; n += step)
    printf "fdb get 02:77:0a:%02x:%02x:%02x br %s\n", int(n / 65536), int(n / 256) % 256, n % 256, bridge}' |
    nsenter --net="$namespace" bridge -batch - >/dev/null 2>&1
}

on 1 docker network create -d "$PLUGIN" ${ENCRYPTED:+-o encrypted} --subnet 10.0.0.0/8 --ip-range 10.255.0.0/16 crowd >/dev/null
on 1 docker run -d --name here --network crowd ${POLICY:+--label works.weave.allow=crowd/api1:80} lab >/dev/null
namespace=/proc/$(<"$RUN/host1/pid")/root/run/netns/weave
take_in() {
  ask meet 192.168.77.1
  until in_bridge; do sleep 0.2; done
  took_in=$(calc "$EPOCHREALTIME - $since" 1)
  # New hosts are probed each second for ten seconds.
  sleep 12
  rest
}
rest
begin
profile take-in take_in
echo "all taken in: $took_in s, $(calc "$(spent) / 1000" 1) s of processor time"
profile rest idle
echo "at rest: $(calc "$idle / 10" 2) % of a processor, $(awk '/^VmRSS/ {rss = $2} /^VmHWM/ {most = $2} /^RssAnon/ {anonymous = $2}
  END {printf "%.0f MB (%.0f anonymous), at most %.0f", rss / 1024, anonymous / 1024, most / 1024}' "/proc/$daemon/status")"
on 1 "$BUNDLE/rootfs/weave" status | grep -E Hosts || true

TZ=UTC nsenter --net="$namespace" bridge -t monitor fdb >"$work/fdb" 2>/dev/null &
started+=($!)
change 1000 "$changes"
echo "one starts or stops each second: $each ms each; in the bridge after $(delays)"
profile change change 100 200
echo "ten start or stop each second: $each ms each; in the bridge after $(delays)"

for ((i = 0; i < 10; i++)); do run none >>"$work/none"; run crowd >>"$work/run"; done
rest
begin
run crowd >/dev/null
rest
echo "docker run --rm: $(median <"$work/run") ms, without a network $(median <"$work/none") ms; $(spent "$idle") ms of the daemon's processor time"
# The simulation also slows down containers without a network.
echo "change 100 150" >&"$to"
rm "$work/none" "$work/run"
for ((i = 0; i < 10; i++)); do run none >>"$work/none"; run crowd >>"$work/run"; done
read -r answer <&"$from"
rest
echo "docker run --rm while ten start or stop elsewhere each second: $(median <"$work/run") ms, at most $(sort -n "$work/run" | tail -n 1) ms; without a network $(median <"$work/none") ms"
for command in status ps report; do
  begin
  for ((i = 0; i < 5; i++)); do weave $command; done >"$work/command"
  echo "weave $command: $(median <"$work/command") ms; $(calc "$(spent "$idle") / 5") ms of the daemon's processor time"
done

on 1 docker rm -f here >/dev/null
on 1 docker network rm crowd >/dev/null
rest
idle
change 1000 "$changes"
echo "without the network here, one starts or stops each second: $each ms each"
profile without-network change 100 200
echo "without the network here, ten each second: $each ms each"
