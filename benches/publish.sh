#!/usr/bin/env bash
# Compares a published port with Docker's -p, and the start of a container that has one interface
# with that of a bridge container, as medians of alternating rounds.
# usage: publish.sh BINARY    a static `weave` binary
#   ROUNDS=9 STARTS=40 ONLY='traffic container_starts small_server'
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

# The size of the conntrack table on a server with 1 GB.
SMALL_TABLE=7680

# The real setting belongs to the whole machine, so this changes only what the daemon reads.
show_small_table() {
  local daemon
  daemon=$(daemon_pid 1)
  on 1 python3 -SI - "$daemon" $SMALL_TABLE <<'END'
import ctypes, os, pathlib, sys
libc, process = ctypes.CDLL(None), f"/proc/{sys.argv[1]}"
pathlib.Path(f"{process}/root/dev/table-size").write_text(sys.argv[2])
assert libc.setns(os.open(f"{process}/ns/mnt", os.O_RDONLY), 0) == 0
MS_BIND = 4096
assert libc.mount(b"/dev/table-size", b"/proc/sys/net/netfilter/nf_conntrack_max", None, MS_BIND, None) == 0
END
}

visitors() { outside python3 -SI benches/lib/visitors.py "$1" "$UNDERLAY.1" "${@:2}"; } # MODE PORT ARGS...
tracked() { on 1 cat /proc/sys/net/netfilter/nf_conntrack_count; }

# Starts a web server with nginx's idle timeout on a host that tracks nothing else.
site() { # NAME ARGS...
  lab reboot 1
  wait_for 20 weave 1 status
  show_small_table
  d 1 run -d --name "site-$1" "${@:2}" lab sleep 3000 >/dev/null
  inside 1 "site-$1" python3 -SI "$REPO/benches/lib/visitors.py" serve 75 >/dev/null 2>&1 &
  wait_for 10 prints 1 visitors tcp 81 1 1
}

# The kernel doesn't enforce the small table, so a client stops once it would have filled it.
small_server() {
  local name others web
  local -A options=([label]="--network web --label $PUBLISH=80,80/udp,81" [docker]='-p 80:80 -p 80:80/udp -p 81:81')
  for name in label docker; do
    # shellcheck disable=SC2086 # The options are several words.
    site $name ${options[$name]}
    visitors tcp 80 20 80 >"$WORK/web-$name" &
    web=$!
    visitors udp 80 45 80 >"$WORK/dns-$name"
    wait $web
    (($(tracked) < SMALL_TABLE)) || fail 'the visitors would have filled the table'
    d 1 rm -f "site-$name" >/dev/null

    # shellcheck disable=SC2086
    site $name ${options[$name]}
    visitors fill 80 $((SMALL_TABLE - $(tracked))) 81 >"$WORK/fill"
    cut -d' ' -f1 "$WORK/fill" >"$WORK/open-$name"
    [[ $name != label ]] || others="$(cut -d' ' -f2 "$WORK/fill") of 100 connections, with $(tracked) of $SMALL_TABLE entries in use"
    d 1 rm -f "site-$name" >/dev/null
  done
  compare 'small server, 20 visitors a second: the label / -p' served web-label web-docker
  compare 'small server, 45 queries a second: the label / -p' served dns-label dns-docker
  compare 'small server, open connections to one port: the label / -p' connections open-label open-docker
  echo "small server, beside that full port: another one serves $others"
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

for part in ${ONLY:-traffic container_starts small_server}; do "$part"; done
