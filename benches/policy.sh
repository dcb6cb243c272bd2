#!/usr/bin/env bash
# Measures the cost of network policy on two real hosts, as medians of alternating rounds. Both
# containers are protected, and the server allows all simulated endpoints as well.
# usage: policy.sh BINARY [OTHER]    static `weave` binaries; OTHER is a build without policy
#   CONTAINERS="10 100000"   numbers of simulated endpoints on the network
#   ROUNDS=9 STARTS=40
set -euo pipefail
(($# > 0)) || { sed -n '2,6s/^# //p' "$0" >&2; exit 2; }
binaries=("$(realpath "$1")" "$(realpath "${2:-$1}")")
cd "$(dirname "$0")/.."
export LAB=${LAB:-policy}
. tests/lab/lib/hosts.sh
. tests/lab/lib/policy.sh
. benches/lib/crowd.sh
. benches/lib/compare.sh
trap 'crowd_stop; lab down >/dev/null 2>&1; rm -rf "$WORK"' EXIT

# One program has all the names. Debian's redis-server package would also start a service.
mkdir -p "$WORK/bin"
ln -sf "$(command -v redis-check-rdb)" "$WORK/bin/redis-server"

# Host 1 never has policy, host 2 runs the other build, and host 3 starts protected containers.
container_starts() {
  local number round
  lab_up 3
  for number in 1 2 3; do
    select_binary "${binaries[number == 2]}"
    lab plugin $number install
    network $number web --subnet 10.40.0.0/16 --opt "$([[ $number == 3 ]] && echo "$ALLOW=api:80" || echo unused=1)"
    run $number idle web
  done
  for ((round = 0; round < ${STARTS:-40}; round++)); do
    for number in $(shuf -i 1-3); do run_milliseconds "$number" web >>"$WORK/start$number"; done
  done
  compare 'docker run without policy / other build' ms start1 start2
  compare 'docker run with policy / other build' ms start3 start2
  lab down >/dev/null
}

# Appends the throughput and the request rate between two new containers to files.
measure() { # NAME [LABEL-OF-SERVER LABEL-OF-CLIENT]
  local pid to begin
  begin=$(now_ms)
  d 1 run -d --name server --network crowd ${2:+--label "$ALLOW=$2"} lab iperf3 -s >/dev/null
  echo $(($(now_ms) - begin)) >>"$WORK/first-$1"
  run 2 client crowd ${3:+--label "$ALLOW=$3"}
  to=$(address 1 server crowd) pid=$(container_pid 1 server)
  on 1 nsenter -t "$pid" -n "$WORK/bin/redis-server" --save '' --protected-mode no --daemonize yes --pidfile /run/redis.pid >/dev/null
  wait_for 10 inside 2 client redis-cli -h "$to" ping
  wait_for 20 uses_transport 1 2 vxlan
  wait_for 20 uses_transport 2 1 vxlan
  pause 2
  inside 2 client iperf3 -c "$to" -t 2 -J | jq '.end.sum_received.bits_per_second / 1e7 | round / 100' >>"$WORK/tcp-$1"
  inside 2 client redis-benchmark -h "$to" -t get -n 80000 --csv | awk -F'"' '/GET/ {print int($4)}' >>"$WORK/redis-$1"
  on 1 pkill -F /run/redis.pid
  d 1 rm -f server >/dev/null
  d 2 rm -f client >/dev/null
}

traffic() { # ENDPOINTS
  local number round
  rm -f "$WORK"/{first,tcp,redis}-*
  select_binary "${binaries[0]}"
  trust_underlay
  mesh_up 2
  # With 16 hosts or more, the rules for ARP would add their own cost.
  crowd_start "$WORK" 13 "$1" policy
  for number in 1 2; do
    crowd_route $number
    network $number crowd --subnet 10.0.0.0/8 --ip-range 10.25$number.0.0/16
  done
  ask meet $UNDERLAY.1
  for number in 1 2; do wait_for 100 knows_endpoints $number "$1"; done
  for ((round = 0; round < ${ROUNDS:-9}; round++)); do
    for number in 1 2; do wait_for 20 has_no_policy_table $number; done
    measure open
    measure policy 'crowd/*:443, client:5201, client:6379' 'crowd/*'
  done
  compare "first protected container with $1 endpoints" ms first-policy first-open
  compare "TCP with $1 endpoints" Gb/s tcp-policy tcp-open
  compare "Redis with $1 endpoints" GET/s redis-policy redis-open
  crowd_stop
  lab down >/dev/null
}
knows_endpoints() { (($(weave "$1" status networks --json | jq '.[0].remote_endpoints') >= $2)); } # N COUNT

container_starts
for count in ${CONTAINERS:-10 100000}; do traffic "$count"; done
