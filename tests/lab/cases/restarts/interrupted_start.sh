#!/usr/bin/env bash
# The daemon is killed while Docker connects a container. The next start succeeds on that network if
# the container is correct, and is refused if it is not.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/egress.sh"

mesh_up 1
network 1 web --internal --subnet 10.40.0.0/16
d 1 network create front >/dev/null

# The delay begins when the daemon stores the new endpoint, or else when the start has ended.
interrupt_start() { # CONTAINER ADDRESS DELAY
  local old killer
  old=$(daemon_pid 1)
  expect_exit 1 'signal: 9'
  on 1 bash -c 'until [[ $(</run/weave/endpoints.json) == *"$0"* || -e /run/$0 ]]; do :; done 2>/dev/null
    sleep "$1"; kill -9 "$2"' "$2" "$3" "$old" &
  killer=$!
  d 1 start "$1" || true
  on 1 touch "/run/$2"
  wait $killer
  wait_for 10 has_changed "$old" daemon_pid 1
}

number=10
for delay in 0 0.002 0.005 0.01 0.02 0.05; do
  scenario "after $delay s"
  d 1 create --name "good$number" --network web --ip "10.40.1.$number" --label "$EGRESS=none" lab >/dev/null
  interrupt_start "good$number" "10.40.1.$number" $delay
  d 1 start "good$number" >/dev/null
  assert_eq "$(address 1 "good$number" web)" "10.40.1.$number" 'address of the correct container'

  d 1 create --name "bad$number" --network web --ip "10.40.2.$number" --label "$EGRESS=none" lab >/dev/null
  d 1 network connect front "bad$number"
  interrupt_start "bad$number" "10.40.2.$number" $delay
  assert_refused 'is not an internal Weave Net network' d 1 start "bad$number"
  number=$((number + 1))
done
