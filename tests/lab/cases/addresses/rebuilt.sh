#!/usr/bin/env bash
# Both hosts of a pair are rebuilt in turn under their old names and addresses. Without an operator,
# they get their static addresses back, and keep allocating.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/addresses.sh"
. "$LIB/launch.sh"

PASSWORD=(--password correct-horse-battery-staple)
peer_id() { ipam "$1" .mesh.id; }

rebuild() { # N
  local disk
  disk=$(disk_of "$1")
  lab poweroff "$1"
  rm -rf "${disk:?}/weave" "${disk:?}/docker/plugins"
  lab poweron "$1"
  launch "$1" $(peer_list 2) "${PASSWORD[@]}" >/dev/null
  mesh_ready 2
}

starts_static() { d "$1" run --rm --network web --ip "10.90.0.1$1" lab true; } # N

launch_up 2 "${PASSWORD[@]}"
ipam_network 2 web --subnet 10.90.0.0/24
for number in 1 2; do wait_for 10 starts_static $number; done
former=$(peer_id 1)

for number in 1 2; do
  scenario "host$number is rebuilt"
  rebuild $number
  wait_for 40 starts_static $number
  wait_for 10 nothing_lost $number
done

scenario 'the former identity is no outage, and can still be shut out'
for number in 1 2; do wait_for 40 weave $number status --check; done
for number in 1 2; do wait_for 10 d $number run --rm --network weave lab true; done
assert_ne "$(peer_id 1)" "$former" 'the identity of host1'
weave 1 remove --yes "$former" >/dev/null
mesh_ready 2
for number in 1 2; do d $number network rm web >/dev/null; done
launch_down
