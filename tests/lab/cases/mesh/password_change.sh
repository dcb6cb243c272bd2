#!/usr/bin/env bash
# Rolling password change as described in docs/encryption.md. All containers can reach each other
# after every step, and the old password is rejected at the end.
. "$(dirname "$0")/../../lib/hosts.sh"

mesh_up 3 WEAVE_PASSWORD=old
local_network 3 web 10.40
for number in 1 2 3; do run $number c$number web --ip 10.40.$number.10; done
reach() { (all_reach_all 1:c1:10.40.1.10 2:c2:10.40.2.10 3:c3:10.40.3.10); }
reach
set_passwords() { # N NEW OLD
  lab plugin "$1" disable -f
  lab plugin "$1" set "WEAVE_PASSWORD=$2" "WEAVE_PASSWORD_OLD=$3"
  lab plugin "$1" enable
  mesh_ready 3
  wait_for 20 reach
}
for number in 1 2 3; do set_passwords $number new old; done
for number in 1 2; do set_passwords $number new ''; done
lab plugin 3 disable -f
lab plugin 3 set WEAVE_PASSWORD=old WEAVE_PASSWORD_OLD=
lab plugin 3 enable
wait_for 15 has_connections 3 0
wait_for 15 has_connections 1 1
assert_isolated 3 c3 1 c1 10.40.1.10
