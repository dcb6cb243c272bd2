#!/usr/bin/env bash
# Measures the cost of forming and maintaining a mesh, and prints a table. Each daemon runs in its
# own network namespace on one bridge, with the first daemon as its only configured peer.
# usage: mesh.sh BINARY [OTHER-BINARY]   (two builds are measured alternately)
# DAEMONS="10 50 100" sets the mesh sizes, and IDLE the seconds of idle measurement.
# With SHARED=60, up to 60 daemons have a container on one network. Among 200, two cores cannot set up many more.
set -uo pipefail
read -ra counts <<<"${DAEMONS:-10 50 100 200}"
IDLE=${IDLE:-30}
builds=("$@")
((${#builds[@]})) || { sed -n '2,6s/^# //p' "$0" >&2; exit 2; }
name=mesh-bench
ticks=$(getconf CLK_TCK)
pids=() work=

clean() {
  local i
  ((${#pids[@]} == 0)) || { kill -KILL "${pids[@]}"; wait; } 2>/dev/null
  pids=()
  [[ -n $work ]] || return
  for i in "$work"/[0-9]*; do
    umount -l "$i/run/netns/weave" 2>/dev/null
    ip netns del "$name-${i##*/}" 2>/dev/null
  done
  ip netns del "$name" 2>/dev/null
  rm -rf "$work"
  work=
}
trap clean EXIT

hosts() { # COUNT: creates a switch with COUNT hosts
  local i
  work=$(mktemp -d)
  ip netns add "$name"
  ip -n "$name" link add switch up type bridge
  for ((i = 1; i <= $1; i++)); do
    mkdir -p "$work/$i"/{run/docker/plugins,var/lib}
    ip netns add "$name-$i"
    ip -n "$name-$i" link set lo up
    ip -n "$name" link add "port$i" type veth peer name eth0 netns "$name-$i"
    ip -n "$name" link set "port$i" master switch up
    ip -n "$name-$i" addr add "10.99.$((i / 250)).$((i % 250 + 1))/16" dev eth0
    ip -n "$name-$i" link set eth0 up
  done
}

reached() { # HOST: the number of reachable peers, including itself
  ip netns exec "$name-$1" curl -s --max-time 5 127.0.0.1:6782/report |
    jq '[.mesh.peers[]? | select(.reachable)] | length' 2>/dev/null
}

# Succeeds if the mesh is complete. Samples only ten daemons, because reports cost CPU time that
# grows with the number of peers.
formed() { # COUNT
  local i
  for i in $(seq "$1" "-$((($1 + 9) / 10))" 1); do
    [[ $(reached "$i") == "$1" ]] || return 1
  done
}

# Attaches a container on each of the first COUNT hosts to one network, as Docker does.
share() { # COUNT
  local i call network='"NetworkID":"shared"' endpoint='"EndpointID":"container"' body
  for ((i = 1; i <= $1; i++)); do
    for call in CreateNetwork CreateEndpoint Join; do
      case $call in
        CreateNetwork) body='"Options":{},"IPv4Data":[{"AddressSpace":"","Pool":"10.0.0.0/8","Gateway":"10.0.0.1/8"}],"IPv6Data":[]' ;;
        CreateEndpoint) body="$endpoint,\"Options\":{},\"Interface\":{\"Address\":\"10.1.$((i / 250)).$((i % 250 + 1))/8\"}" ;;
        Join) body="$endpoint,\"Options\":{},\"SandboxKey\":\"/run/docker/netns/container\"" ;;
      esac
      curl -sf --max-time 30 --unix-socket "$work/$i/run/docker/plugins/weavemesh.sock" \
        -d "{$network,$body}" "http://plugin/NetworkDriver.$call" >/dev/null || echo "host $i: $call failed" >&2
    done
    # Each host sets up a path to all earlier ones. Were they all to do so at once, this machine would
    # stall, and the probes that they then miss would keep it overloaded.
    sleep "$((i * 8))e-3"
  done
}

daemons() { pgrep -P "$(IFS=,; echo "${pids[*]}")"; }

spent() { # processor time of all daemons, in clock ticks
  local pid sum=0 each
  for pid in $(daemons); do
    each=$(awk '{print $14 + $15}' "/proc/$pid/stat" 2>/dev/null)
    sum=$((sum + ${each:-0}))
  done
  echo "$sum"
}

sent() { # packets of all hosts
  ip -n "$name" -s -j link show master switch | jq '[.[].stats64.rx.packets] | add'
}

measure() { # BINARY COUNT: one line of the table
  local i begin now after cpu rss first last packets sharing=$((${SHARED:-0} < $2 ? ${SHARED:-0} : $2))
  hosts "$2"
  begin=$EPOCHREALTIME
  for ((i = 1; i <= $2; i++)); do
    # A daemon looks for dockerd every second. Among the processes of all hosts, that would be most of its cost.
    ip netns exec "$name-$i" unshare --pid --mount-proc --kill-child \
      env -i WEAVE_HOST_ROOT="$work/$i" WEAVE_LEGACY_SOCKETS=weavemesh "$1" daemon --log-level error --no-dns \
      --proxy=false --nickname "host$i" $( ((i == 1)) || echo 10.99.0.2) >/dev/null 2>"$work/$i/log" &
    pids+=($!)
  done
  after='over 300'
  while now=$EPOCHREALTIME; awk "BEGIN {exit !($now - $begin < 300)}"; do
    if formed "$2"; then after=$(awk "BEGIN {printf \"%.1f\", $now - $begin}"); break; fi
    sleep 0.3
  done
  cpu=$(spent)
  # A relay keeps an unused path for 30 s and two rounds of probes, at five peers per second.
  ((sharing == 0)) || { share $sharing; sleep $((60 + 2 * $2 / 5)); }
  sleep 5
  first=$(spent) packets=$(sent)
  sleep "$IDLE"
  last=$(spent) packets=$(($(sent) - packets))
  rss=$(for i in $(daemons); do awk '/^VmRSS/ {print $2}' "/proc/$i/status"; done | sort -n |
    awk '{all[NR] = $1} END {printf "%.0f", all[int((NR + 1) / 2)] / 1024}')
  printf '%-32s %7d %12s %11s %9s %10s %8s\n' "$(tail -c 32 <<<"$1")" "$2" "$after s" \
    "$(awk "BEGIN {printf \"%.1f\", $cpu / $ticks}") s" \
    "$(awk "BEGIN {printf \"%.1f\", 100 * ($last - $first) / $ticks / $IDLE}") %" $((packets / IDLE)) "$rss MB"
  clean
}

printf '%-32s %7s %12s %11s %9s %10s %8s\n' build daemons 'formed after' 'setup CPU' 'idle CPU' packets/s 'RSS each'
for count in "${counts[@]}"; do
  for build in "${builds[@]}"; do measure "$build" "$count"; done
done
echo "'setup CPU' is the total CPU time until the mesh formed; 'idle CPU' is the total share of one core afterwards."
