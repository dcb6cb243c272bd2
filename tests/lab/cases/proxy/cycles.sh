#!/usr/bin/env bash
# Repeatedly creating and removing containers through the proxy leaks no addresses, names,
# interfaces or memory.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$(dirname "$0")/../../lib/proxy.sh"

# A multiple of 20.
CYCLES=${CYCLES:-100}
launch_up 1
memory() { on 1 awk '/^VmRSS/ {print $2}' "/proc/$(daemon_pid 1)/status"; }
lane() { # NAME N: runs N containers in sequence
  local number
  for ((number = 1; number <= $2; number++)); do
    p 1 run --rm --name "cycle$1-$number" lab true
  done
}
cycles() { # N, in four lanes
  local number pids=()
  for ((number = 1; number <= 4; number++)); do
    lane $number $(($1 / 4)) &
    pids+=($!)
  done
  for number in "${pids[@]}"; do wait "$number"; done
}
warm=$((CYCLES < 400 ? CYCLES / 5 : 80))
cycles $warm
before=$(memory)
begin=$(now_ms)
cycles "$CYCLES"
echo "$((($(now_ms) - begin) / CYCLES)) ms for each of $CYCLES cycles; memory $before, then $(memory) KiB"
assert_at_most "$(memory)" $((before + 8192)) 'memory in KiB'
nothing_left() {
  report 1 | jq -e '(.endpoints | length) == 0 and ([.ipam.subnets[].peers[].used_addresses] | add) == 0' &&
    omits cycle weave 1 status dns
}
wait_for 5 nothing_left
assert_eq "$(report 1 | jq .proxy.attached)" $((CYCLES + warm)) 'containers attached'
wait_for 5 no_ports_left 1
launch_down
