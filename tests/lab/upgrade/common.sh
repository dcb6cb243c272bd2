# What all parts of the upgrade test share. Sourcing it clears the lab, which also ends with the part.
# shellcheck shell=bash
. "$(dirname "${BASH_SOURCE[0]}")/../lib/names.sh"
. "$LIB/addresses.sh"
. "$LIB/catalog.sh"
. "$LIB/policy.sh"

OLD=${FROM_BINARY:?run this through tests/lab/upgrade.sh}
# The version that each host runs.
programs=([1]=$OLD [2]=$OLD [3]=$OLD)

# Uses the command line of the version that the host runs.
weave() { on "$1" timeout 60 "${programs[$1]}" "${@:2}"; } # N ARGS...

assert_runs_its_program() { runs_program "$1" "${programs[$1]}" || fail "host$1 does not run ${programs[$1]}"; } # N

next_host() { echo $(($1 % 3 + 1)); } # N

# Shows a command's output only if it fails.
quietly() { "$@" >"$WORK/output" 2>&1 || fail "$*: $(<"$WORK/output")"; } # CMD...

upgrade_by_launch() { # N
  quietly launch "$1" $FORCE
  programs[$1]=$WEAVE
  assert_runs_its_program "$1"
}

# Prints the response to a machine on the hosts' network at a port of host N.
response_at() { # N PORT
  router socat -t 5 - "TCP:$UNDERLAY.$1:$2,connect-timeout=5" <<<''
}

# Prints what each host has promised to keep, even across a reboot.
promises() {
  local number
  for number in 1 2 3; do
    value "$number" '{{.mesh.id}} {{.ipam.ring}} {{.mesh.password}}'
    [[ -n $FORCE || $(value "$number" '{{.mesh.swarm}}') == true ]] || weave "$number" password | cksum
    ipam "$number" '[.ipam.subnets[] | select(.segment) | [.segment, .subnet]] | sort'
  done
  reserved_addresses
}

# Reserves an address for a new container that has no network.
reserve() { # N NAME [SUBNET]
  local id
  id=$(d "$1" run -d --name "$2" --network none --restart always lab)
  quietly weave "$1" ipam allocate "$id" "${@:3}"
  echo "$1 $id" >>"$WORK/reservations"
}

# Prints HOST ADDRESS for each reservation.
reserved_addresses() {
  local number owner found
  while read -r number owner; do
    found=$(weave "$number" ipam lookup "$owner")
    [[ -n $found ]] || fail "host$number has lost the reservation for $owner"
    echo "host$number ${found%/*}"
  done <"$WORK/reservations"
}

assert_no_conflicts() {
  local number
  for number in 1 2 3; do no_conflicts "$number" || fail "host$number reports a conflict of addresses"; done
}

assert_no_outage() {
  local number
  for number in 1 2 3; do wait_for 30 weave "$number" status --check; done
}

# Cuts the power of all hosts, so that none can learn its state from another.
reboot_all() {
  local number pid pids=()
  for number in 1 2 3; do lab poweroff "$number"; done
  for number in 1 2 3; do
    lab poweron "$number" &
    pids+=($!)
  done
  for pid in "${pids[@]}"; do wait "$pid"; done
  mesh_ready 3
  for number in 1 2 3; do assert_runs_its_program "$number"; done
}

# Keeps what the hosts know about a failure, which would go with the lab.
save_evidence() {
  local number
  for number in $(host_numbers); do
    { weave "$number" status; d "$number" ps -a; weave "$number" report --json; lab log "$number"; } >"$WORK/host$number.log" 2>&1 || true
  done
  echo "the status and the log of each host are in $WORK"
}

end_part() {
  local code=$?
  ((code == 0)) || save_evidence
  lab down
  assert_no_crashes
  exit "$code"
}

# An earlier run may have left its lab and its crashes.
lab down
find "$WORK" -mindepth 1 -delete
trap end_part EXIT
