#!/usr/bin/env bash
# Measures the cost of resolving names inside containers, as medians of alternating rounds.
# usage: names.sh BINARY [OTHER]    static `weave` binaries
# Hosts 1 and 3 run BINARY. Host 2 runs OTHER, or else BINARY without weaveDNS.
#   PARTS='queries floods container_starts idle' ROUNDS=9 STARTS=40 CONTAINERS=500
set -euo pipefail
(($# > 0)) || { sed -n '2,5s/^# //p' "$0" >&2; exit 2; }
binaries=("$(realpath "$1")" "$(realpath "${2:-$1}")")
cd "$(dirname "$0")/.."
export LAB=${LAB:-names}
. tests/lab/lib/names.sh
. benches/lib/compare.sh

# How many times as long a lookup may take while another container floods the resolver.
FLOOD_RATIO_GOAL=2

# Prints the median response time in microseconds.
latency() { in_container "$1" client python3 -S "$CLIENTS/dns.py" time 127.0.0.11 "${@:2}"; } # N NAME TRANSPORT

queries() {
  local round over
  for ((round = 0; round < ${ROUNDS:-9}; round++)); do
    for over in udp tcp; do
      latency 1 remote $over >>"$WORK/remote-$over"
      latency 2 client $over >>"$WORK/local-$over"
      latency 1 example.org $over >>"$WORK/passed-$over"
      latency 2 example.org $over >>"$WORK/direct-$over"
    done
  done
  for over in udp tcp; do
    compare "$over: a name on another host / a local name from Docker" µs remote-$over local-$over
    compare "$over: an external name / the same from Docker alone" µs passed-$over direct-$over
  done
}

# Compares one container's lookups while another asks for FLOOD-NAME as fast as it can with those on a
# quiet host. A lookup that fails counts as 0.1 s.
during_flood() { # WHAT SERVER NAME TRANSPORT FLOOD-NAME
  local round flooder comparison verdict=ok
  local lookups=(in_container 3 remote env TIMEOUT=0.1 python3 -S "$CLIENTS/dns.py" time "${@:2:3}")
  rm -f "$WORK/quiet" "$WORK/flooded"
  for ((round = 0; round < ${ROUNDS:-9}; round++)); do
    "${lookups[@]}" >>"$WORK/quiet"
    in_container 3 noisy python3 -S "$CLIENTS/dns.py" saturate "$2" "$5" "$4" "$WORK/flooding" &
    flooder=$!
    wait_for 5 test -e "$WORK/flooding"
    "${lookups[@]}" >>"$WORK/flooded"
    rm "$WORK/flooding"
    wait $flooder
    # Let the queues drain.
    pause 1
  done

  comparison=$(compare "$4: $1 during a flood of $5 / without" µs flooded quiet)
  awk -v ratio="${comparison##* }" "BEGIN {exit (ratio > $FLOOD_RATIO_GOAL)}" || verdict='NOT MET'
  echo "$comparison, at most $FLOOD_RATIO_GOAL: $verdict"
}

floods() {
  local over name
  run 3 noisy web
  for over in udp tcp; do
    for name in client.weave.local example.org; do
      during_flood 'a name on another host' 127.0.0.11 client $over $name
      during_flood 'a name from the server' "$(dns_server 3)" client.weave.local $over $name
    done
  done
  d 3 rm -f noisy >/dev/null
}

container_starts() {
  local round number
  for ((round = 0; round < ${STARTS:-40}; round++)); do
    for number in $(shuf -i 1-2); do run_milliseconds "$number" web >>"$WORK/start$number"; done
  done
  compare 'docker run' ms start1 start2
}

cpu_nanoseconds() { on 1 sh -c "cat /proc/$(daemon_pid 1)/task/*/schedstat" | awk '{sum += $1} END {printf "%.0f\n", sum}'; }

# The containers are on an internal network, where they start faster.
idle() {
  local count=${CONTAINERS:-500} before seconds=30
  ((count > 0)) || return 0
  network 1 crowd --internal --subnet 10.41.0.0/16
  on 1 sh -c "seq $count | xargs -P 4 -I{} docker run -d --network crowd --entrypoint sleep lab infinity" >/dev/null
  wait_for 30 prints $((count + 1)) value 1 '{{.dns.intercepted_containers}}'

  # Wait for the announcements of the new addresses to end, and for idle threads to exit.
  pause 45
  before=$(cpu_nanoseconds)
  pause $seconds
  awk -v used=$(($(cpu_nanoseconds) - before)) "BEGIN {printf \"idle with $count containers: %.2f %% of a core\n\", used / ${seconds}e7}"
  echo "descriptors: $(on 1 ls "/proc/$(daemon_pid 1)/fd" | wc -l), limit $(on 1 prlimit -p "$(daemon_pid 1)" -n -o SOFT --noheadings)"
}

lab_up 3
serve_external_names
trap 'kill $upstream; lab down >/dev/null 2>&1; rm -rf "$WORK"' EXIT
select_binary "${binaries[0]}"
trust_underlay
lab plugin 1 install "WEAVE_PEERS=$(peer_list 3)"
lab plugin 3 install "WEAVE_PEERS=$(peer_list 3)" WEAVE_DNS=true
select_binary "${binaries[1]}"
lab plugin 2 install "WEAVE_PEERS=$(peer_list 3)" WEAVE_DNS=false
local_network 3 web 10.40
for number in 1 2; do run $number client web; done
run 3 remote web
wait_for 10 prints "$(address 3 remote web)" resolves 1 client remote

for part in ${PARTS:-queries floods container_starts idle}; do $part; done
