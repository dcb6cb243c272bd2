#!/usr/bin/env bash
# A swarm network can be called `weave`, although `weave launch` creates a local one of that name.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"
template=image

scopes() { d "$1" network ls --format '{{.Name}} {{.Scope}}' | sed -n 's/^weave //p'; } # N
has_no_local_one() { omits local scopes "$1"; } # N

lab_up 2
swarm_make 2
for number in 1 2; do launch $number >/dev/null; done
mesh_ready 2
d 2 create --name stopped --network weave lab >/dev/null

scenario 'a manager gives the name to a swarm network'
on 1 sh -c "docker network rm weave && docker network create -d $PLUGIN --attachable weave" >/dev/null

scenario 'a local network with a container stays, and is reported'
wait_for 20 status_shows 1 "on host2: tasks and containers cannot join the swarm's network weave"
assert_eq "$(scopes 2)" local

scenario 'it gives way once it is unused'
d 2 rm stopped >/dev/null
wait_for 10 has_no_local_one 2

scenario 'a launch does not bring it back'
for number in 1 2; do
  weave $number stop
  launch $number >/dev/null
  has_no_local_one $number
done
wait_for 40 plugin_known_to_swarm 2
service shop weave 1 --constraint node.hostname==host2
run 1 client weave
wait_for 20 reaches 1 client "$(address 2 "$(task_container 2 shop)" weave)"
for number in 1 2; do assert_no_warnings $number; done

scenario 'the local network returns when the name is free'
d 1 rm -f client >/dev/null
d 1 service rm shop >/dev/null
wait_for 30 no_tasks_left
wait_for 20 d 1 network rm weave
for number in 1 2; do wait_for 20 has_weave_network $number; done

scenario "a reset leaves the swarm's network alone"
on 1 sh -c "docker network rm weave && docker network create -d $PLUGIN weave" >/dev/null
weave 1 reset --yes --force >/dev/null
assert_eq "$(scopes 1)" swarm
d 1 network rm weave >/dev/null
launch_down
