#!/usr/bin/env bash
# Compares a published port with Docker's -p, and the start of a container that has one interface
# with that of a bridge container, as medians of alternating rounds.
# usage: publish.sh BINARY    a static `weave` binary
#   ROUNDS=9 STARTS=40
set -euo pipefail
(($# == 1)) || { sed -n '2,5s/^# //p' "$0" >&2; exit 2; }
binary=$(realpath "$1")
cd "$(dirname "$0")/.."
export LAB=${LAB:-publish}
. tests/lab/lib/hosts.sh
. tests/lab/lib/publish.sh
. benches/lib/compare.sh

# The host's ports for iperf3. Those for Redis are one higher.
declare -A ports=([label]=7000 [docker]=8000)

# Starts a container with iperf3 and Redis, and waits until the client reaches it.
server() { # NAME ARGS...
  d 1 run -d --name "$1" "${@:2}" lab iperf3 -s >/dev/null
  on 1 nsenter -t "$(container_pid 1 "$1")" -n "$WORK/bin/redis-server" --save '' --protected-mode no --daemonize yes \
    --pidfile "/run/redis-$1.pid" >/dev/null
  wait_for 5 is_serving 5201 inside 1 "$1"
  wait_for 10 outside timeout 1 redis-cli -h "$UNDERLAY.1" -p $((ports[$1] + 1)) ping
}

traffic() {
  local round name
  for ((round = 0; round < ${ROUNDS:-9}; round++)); do
    for name in $(shuf -e label docker); do
      outside iperf3 -c "$UNDERLAY.1" -p "${ports[$name]}" -t 2 -J |
        jq '.end.sum_received.bits_per_second / 1e7 | round / 100' >>"$WORK/tcp-$name"
      outside redis-benchmark -h "$UNDERLAY.1" -p $((ports[$name] + 1)) -t get -k 0 -c 10 -n 10000 --csv |
        awk -F'"' '/^"GET/ {print int($4)}' >>"$WORK/rate-$name"
    done
  done
  compare 'throughput: the label / -p' Gb/s tcp-label tcp-docker
  compare 'connection rate: the label / -p' connections/s rate-label rate-docker
}

# The server keeps the network's gateway in place, so its creation is not included.
container_starts() {
  local round name
  for ((round = 0; round < ${STARTS:-40}; round++)); do
    for name in $(shuf -e web bridge); do run_milliseconds 1 "$name" >>"$WORK/start-$name"; done
  done
  compare 'docker run: one interface / bridge' ms start-web start-bridge
}

clean_up() {
  outside_down
  lab down >/dev/null 2>&1
  rm -rf "$WORK"
}

# One program has all the names. Debian's redis-server package would also start a service.
mkdir -p "$WORK/bin"
ln -sf "$(command -v redis-check-rdb)" "$WORK/bin/redis-server"

trap clean_up EXIT
select_binary "$binary"
lab_up 1
lab plugin 1 install
outside_up
trap clean_up EXIT # outside_up has replaced it.

# Closed connections would otherwise use up the client's ports.
outside sysctl -qw net.ipv4.tcp_max_tw_buckets=0
network 1 web --subnet 10.40.0.0/16 --opt works.weave.gateway=true
server label --network web --label "$PUBLISH=7000:5201, 7001:6379"
server docker -p 8000:5201 -p 8001:6379

traffic
container_starts
