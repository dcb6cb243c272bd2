#!/usr/bin/env bash
# Hosts and containers are told apart by ID: an exact name wins over an ID prefix, a short name is no
# prefix, and an ambiguous name is an error. A host that lists its own full name counts once.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"

lab_up 3
on 1 sh -c "echo '$UNDERLAY.1 one.example.com' >/run/hosts && mount --bind /run/hosts /etc/hosts"
launch 1 --nickname vm one.example.com >/dev/null
wait_for 10 weave 1 prime
for number in 2 3; do launch $number --nickname vm $UNDERLAY.1 >/dev/null; done
admit 1 2 3
mesh_ready 3
for number in 1 2 3; do wait_for 15 has_weave_network $number; done

scenario 'containers'
run 1 first weave
first=$(d 1 inspect -f '{{.Id}}' first)
short=${first:0:2} prefix=${first:0:6}
assert_exit 2 'running on this host' weave 1 trace "$short" first
assert_refused 'no container' weave 1 attach "$short"
assert_empty weave 1 ps "$short"
wait_for 5 weave 1 trace "$prefix" "$(address 1 first weave)"
assert_contains "$(weave 1 ps "$prefix")" first

d 1 create --name "$prefix" lab >/dev/null
assert_empty weave 1 ps "$prefix"
assert_refused 'is running on this host' weave 1 dns-add "$prefix" -h chosen
d 1 rm "$prefix" >/dev/null

run 1 "$prefix" weave
second=$(address 1 "$prefix" weave)
wait_for 5 eval "weave 1 dns-lookup $prefix | matches -F $second"
weave 1 dns-add "$prefix" -h chosen
assert_eq "$(weave 1 dns-lookup chosen)" "$second" 'address of the added name'
assert_contains "$(weave 1 ps "$prefix")" "$second/"
assert_eq "$(weave 1 ps "$prefix" | wc -l)" 1 'containers selected by an exact name'

scenario 'hosts'
for number in 2 3; do
  wait_for 10 weave $number expose
  id=$(value $number '{{.mesh.id}}')
  for section in ipam endpoints connections; do
    wait_for 10 eval "weave 1 status $section | matches -F 'vm (${id:0:10})'"
  done
done
assert_refused 'is ambiguous' weave 1 rmpeer vm
assert_refused 'is still reachable' weave 1 rmpeer "${id:0:6}"
launch_down
