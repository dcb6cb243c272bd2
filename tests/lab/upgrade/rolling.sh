#!/usr/bin/env bash
# usage: rolling.sh standalone|swarm [PASSWORD]
#
# Upgrades three hosts one at a time under traffic. Everything must work after each step, and after a
# reboot. Only the traffic of the host being upgraded may be interrupted. Without a password, standalone hosts pair.
mode=$1 password=${2:-}
. "$(dirname "$0")/common.sh"
. "$(dirname "$0")/$mode.sh"
. "$LIB/checksums.sh"

# Between its installation and the launch, the new command talks to the previous daemon.
assert_new_command_works() {
  local client new=(on 1 timeout 60 "$WEAVE")
  client=$(client_on 1)
  d 1 run -d --name mistyped --network bridge --label works.weave.alow=none lab >/dev/null
  wait_for 20 status_shows 1 works.weave.alow

  assert_exit 0 works.weave.alow "${new[@]}" status
  "${new[@]}" status --check >/dev/null
  assert_exit 0 "$(client_address 1)/" "${new[@]}" ps
  assert_exit 0 "$(client_address 2)" "${new[@]}" trace "$client" "$(client_address 2)"
  assert_exit 4 db2 "${new[@]}" trace "$client" db2:80
  assert_exit 0 works.weave.alow "${new[@]}" report
  assert_eq "$("${new[@]}" report --json | jq -r .mesh.id)" "$(value 1 '{{.mesh.id}}')" "the report's host"
  d 1 rm -f mistyped >/dev/null
}

start_pings() { # HOST-TO-UPGRADE
  local number
  # In a swarm without a password, nodes of f0543944 prefer VXLAN, which the upgraded ones refuse.
  [[ $1 != 1 && $mode == swarm && -z $password ]] || wait_for_preferred_transports
  for number in 1 2 3; do
    ping_start "$number" "$(client_on "$number")" "$(client_address "$(next_host "$number")")" "$WORK/ping$number"
  done
}

assert_pings_survived() { # UPGRADED-HOST
  local number peer lost
  for number in 1 2 3; do
    peer=$(next_host "$number") lost=$(ping_stop "$number" "$WORK/ping$number")
    echo "host$number to host$peer: $lost of $(awk '/packets transmitted/ {print $1}' "$WORK/ping$number") replies lost, at 20 per second"
    [[ $number == "$1" || $peer == "$1" ]] || assert_eq "$lost" 0 "replies lost from host$number to host$peer"
  done
}

assert_new_container_reaches_old_ones() { # UPGRADED-HOST
  local number
  run "$1" recent "$CLIENT_NETWORK"
  for number in 1 2 3; do
    assert_intact "$1" recent "$number" "$(client_on "$number")" "$(client_address "$number")"
  done
  d "$1" rm -f recent >/dev/null
}

scenario 'the previous version'
deploy "$password"
assert_serves

if [[ $mode == standalone ]]; then
  scenario 'the new command, and the previous daemon'
  assert_new_command_works
  scenario 'a failed upgrade'
  assert_rolls_back
fi

promised=$(promises) running=$(running_containers)
for host in 1 2 3; do
  scenario "the upgrade of host$host"
  start_pings $host
  upgrade $host
  mesh_ready 3
  assert_grows $host
  assert_serves
  assert_no_outage
  assert_eq "$(promises)" "$promised" 'identities, subnets and reservations'
  assert_eq "$(running_containers)" "$running" 'the running containers'
  assert_pings_survived $host
  [[ $host != 2 ]] || assert_new_container_reaches_old_ones $host
done

scenario 'a reboot of all hosts'
reboot_all
wait_for_containers
assert_serves
assert_grows 4
assert_eq "$(promises)" "$promised" 'identities, subnets and reservations'
