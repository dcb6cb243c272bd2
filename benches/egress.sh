#!/usr/bin/env bash
# Compares a container whose outbound policy has 256 entries with one that has a gateway without a
# filter, as medians of alternating rounds. The entry that matches is the last of its kind.
# usage: egress.sh BINARY [OTHER]    static `weave` binaries, of which each gets a host
#   ROUNDS=15
set -euo pipefail
(($# == 1 || $# == 2)) || { sed -n '2,5s/^# //p' "$0" >&2; exit 2; }
mapfile -t binaries < <(realpath "$@")
cd "$(dirname "$0")/.."
export LAB=${LAB:-egress}
. tests/lab/lib/hosts.sh
. tests/lab/lib/egress.sh
. benches/lib/compare.sh

# Prints the CPU time in microseconds for a connection. The kernel forwards in the client's thread.
CONNECTIONS='
import socket, struct, sys, time
begin = time.thread_time()
for _ in range(2000):
    with socket.socket() as client:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("2i", 1, 0))
        client.connect((sys.argv[1], 7002))
print(round((time.thread_time() - begin) * 500, 1))'
SERVER='
import socket
server = socket.create_server(("", 7002), backlog=4096)
while True:
    server.accept()[0].close()'

clean_up() {
  outside_down
  lab down >/dev/null 2>&1
  rm -rf "$WORK"
}

trap clean_up EXIT
lab_up $#
for number in $(seq $#); do
  select_binary "${binaries[number - 1]}"
  lab plugin "$number" install
done
internet_up
trap clean_up EXIT # outside_up has replaced it.
outside iperf3 -s >/dev/null 2>&1 &
outside python3 -S -c "$SERVER" 2>/dev/null &

for number in $(seq $#); do
  network "$number" usual --subnet 10.50.0.0/16 --opt works.weave.gateway=true
  network "$number" closed --subnet 10.40.0.0/16 --internal
  run "$number" plain usual
  restricted "$number" names closed "$(seq -f 'n%g.example:443' -s , 253), *.pkg.example:7000, api.example:5201, api.example:7002"
  restricted "$number" ports closed "$(seq -f 'api.example:%g' -s , 255), api.example:7002"
  restricted "$number" subnets closed "$(seq -f '10.%g.0.0/16:7002' -s , 255), $API:7002"
  for name in plain names ports; do wait_for 10 d "$number" exec $name getent hosts api.example >/dev/null; done
  for name in names ports; do d "$number" exec $name getent ahostsv4 api.example >/dev/null; done
done

for ((round = 0; round < ${ROUNDS:-15}; round++)); do
  for name in $(shuf -e plain names ports subnets); do
    for number in $(shuf -i 1-$#); do
      inside "$number" "$name" python3 -S -c "$CONNECTIONS" $API >>"$WORK/cpu-$name$number"
    done
  done
  for name in $(shuf -e plain names); do
    for number in $(shuf -i 1-$#); do
      inside "$number" "$name" iperf3 -c $API -t 1 -J | jq '.end.sum_received.bits_per_second / 1e7 | round / 100' >>"$WORK/tcp-$name$number"
      inside "$number" "$name" python3 -S "$CLIENTS/dns.py" time 127.0.0.11 first.new.pkg.example udp >>"$WORK/dns-$name$number"
    done
  done
done

for name in names ports subnets; do compare "a short connection: 256 $name / no filter" 'µs of CPU' "cpu-${name}1" cpu-plain1; done
compare 'throughput: 256 names / no filter' Gb/s tcp-names1 tcp-plain1
compare 'lookup of a new address: the label / Docker' µs dns-names1 dns-plain1
(($# == 2)) || exit 0

for name in plain names ports subnets; do compare "a short connection: $name / other build" 'µs of CPU' "cpu-${name}1" "cpu-${name}2"; done
compare 'throughput: 256 names / other build' Gb/s tcp-names1 tcp-names2
compare 'lookup of a new address: the label / other build' µs dns-names1 dns-names2
