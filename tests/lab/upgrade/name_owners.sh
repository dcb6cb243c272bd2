#!/usr/bin/env bash
# The upgrade names the containers that will lose a name or be refused, and stops none of them.
. "$(dirname "$0")/common.sh"

lab_up 2
for number in 1 2; do WEAVE_PASSWORD=secret-password PROGRAM=$OLD quietly launch $number $(peer_list 2); done
for number in 1 2; do
  wait_for 15 has_weave_network $number
  run $number db weave -v data:/data
done
run 1 client weave
run 1 mistyped weave --label io.weave.allow=none
wait_for 20 eval '[[ $(lookup 1 client db.weave.local | wc -l) == 2 ]]'

scenario 'a dry run names them'
preview=$(launch 1 --dry-run 2>&1)
assert_contains "$preview" 'container db (volume data) will lose the name db'
assert_contains "$preview" 'io.weave.allow'

scenario 'the newer container keeps the name, and all of them run'
for number in 1 2; do upgrade_by_launch $number; done
wait_for 20 prints "$(address 2 db weave)" lookup 1 client db
wait_for 20 has_warning 1 name-lost 'container db'
assert_eq "$(d 1 ps -q | wc -l)" 3 'running containers'
