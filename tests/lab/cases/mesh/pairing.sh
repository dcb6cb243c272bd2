#!/usr/bin/env bash
# Hosts without a password pair if they name each other, and encrypt their traffic. Any other host
# waits until a member admits it.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"

is_waiting() { weave "$1" status hosts | matches -E "^host$2 +$UNDERLAY.$2 +weave connect $(value "$2" '{{.mesh.id}}')"; } # MEMBER N
assert_outside() { # N
  stays 2 has_connections "$1" 0
  assert_ne "$(weave "$1" password)" "$(weave 1 password)" 'the keys'
  assert_omits host1 report "$1"
}
assert_inside() { # N
  mesh_ready 3
  assert_eq "$(weave "$1" password)" "$(weave 1 password)" "the key of host$1"
  run "$1" "c$1" weave
  wait_for 10 reaches "$1" "c$1" "$one"
}
reset_host() { d "$1" rm -f "c$1" >/dev/null; weave "$1" reset --yes --force >/dev/null; } # N

lab_up 3

scenario 'two hosts that name each other pair, and encrypt'
launch 1 $UNDERLAY.2 >/dev/null
launch 2 $UNDERLAY.1 >/dev/null
mesh_ready 2
key=$(weave 1 password)
assert_eq "$(weave 2 password)" "$key" 'the key of host2'
for number in 1 2; do run $number c$number weave; done
one=$(address 1 c1 weave)
assert_eq "$(underlay_shows 2 c2 "$one")" ciphertext 'the capture'
assert_omits "${key#WEAVEKEY-1-}" report 1

scenario 'a later host waits, and every member lists it without a warning'
output=$(launch 3 $UNDERLAY.1)
for way in "weave connect $UNDERLAY.3" "weave connect $(value 3 '{{.mesh.id}}')" WEAVE_PASSWORD=; do
  assert_contains "$output" "$way"
done
assert_outside 3
for number in 1 2; do
  wait_for 10 is_waiting $number 3
  assert_no_warnings $number
done
assert_report_matches_schema 1

scenario 'a member that it has not named admits it'
assert_refused 'use the whole ID' weave 2 connect "$(value 3 '{{.mesh.id}}' | cut -c 1-10)"
weave 2 connect $UNDERLAY.3 >/dev/null
assert_inside 3
assert_eq "$(weave 1 password)" "$key" 'the key of the mesh'

scenario 'a host that was reset is a stranger, also after the others have restarted'
reset_host 3
for number in 1 2; do restart_plugin $number; done
mesh_ready 2
assert_contains "$(launch 3 $(peer_list 2))" 'waiting to be admitted'
assert_outside 3

scenario 'a member that lists it admits it, and says so each time'
for _ in 1 2; do
  wait_for 20 is_waiting 2 3
  assert_contains "$(weave 2 connect $UNDERLAY.3 2>&1)" 'admitted host3'
  assert_inside 3
  reset_host 3
  launch 3 $(peer_list 2) >/dev/null
done

scenario 'it joins with the key'
WEAVE_PASSWORD=$key launch 3 >/dev/null
assert_inside 3

scenario 'a removed host stays out, although it is still listed'
weave 1 remove --yes host3 >/dev/null
assert_ne "$(weave 2 password)" "$key" 'the keys before and after the removal'
wait_for 10 has_connections 3 0
assert_isolated 3 c3 1 c1 "$one"
stays 2 has_connections 2 1
assert_no_warnings 1

scenario 'the mesh still admits hosts after a removal'
reset_host 3
launch 3 $UNDERLAY.1 >/dev/null
admit 2 3
assert_inside 3

scenario 'the hosts form a swarm, and become a standalone mesh again'
swarm_make 3
for number in 1 2 3; do wait_for 40 has_scope $number global; done
mesh_ready 3
assert_eq "$(value 3 '{{.mesh.swarm}}')" true 'whether the swarm admits the hosts'
wait_for 20 reaches 3 c3 "$one"
for number in 3 2 1; do d $number swarm leave --force >/dev/null; done
for number in 1 2 3; do wait_for 40 has_scope $number local; done
mesh_ready 3
assert_eq "$(underlay_shows 3 c3 "$one")" ciphertext 'the capture'

scenario 'a password that the mesh was given stays in force in a swarm'
weave 1 password --change --stdin --yes <<<correct-horse-battery >/dev/null
key=$(weave 1 password)
swarm_make 3
for number in 1 2 3; do wait_for 40 has_scope $number global; done
mesh_ready 3
assert_eq "$(weave 3 password)" "$key" 'the key in the swarm'
wait_for 20 reaches 3 c3 "$one"
assert_eq "$(underlay_shows 3 c3 "$one")" ciphertext 'the capture'
launch_down
