#!/usr/bin/env bash
# The swarm's first manager, which has divided the range alone, loses power after two workers were
# promoted. The others replace its task and create networks. It is then reinstalled with its name and
# address, and its addresses return once its old node is removed.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/addresses.sh"
. "$LIB/launch.sh"

has_managers() { [[ $(d 1 node ls --format '{{.ManagerStatus}}' | grep -cE 'Leader|Reachable') == "$1" ]]; }
survivors_run() { [[ $({ d 2 ps -q -f name=site; d 3 ps -q -f name=site; } | wc -l) == "$1" ]]; }
starts() { d "$1" run --rm --network "$2" "${@:3}" lab true; } # N NETWORK [ARGS...]

lab_up 3
swarm_make 3
for number in 1 2 3; do launch $number >/dev/null; done
for number in 1 2 3; do wait_for 40 plugin_known_to_swarm $number; done
network 1 web --ipam-driver "$PLUGIN"
service site web 3
wait_for 15 run_anew 1 dns weave --ip 10.40.0.2
d 1 node promote host2 host3 >/dev/null
wait_for 30 has_managers 3
for number in 2 3; do wait_for 10 owns_something 1 $number; done
old_node=$(d 1 info -f '{{.Swarm.NodeID}}')

scenario 'the first manager dies'
lab poweroff 1
wait_for 60 survivors_run 3
for number in 2 3; do starts $number weave; done
d 2 network create -d "$PLUGIN" --ipam-driver "$PLUGIN" --subnet 10.90.0.0/24 --attachable new >/dev/null
for number in 2 3; do wait_for 10 starts $number new; done
assert_refused 'host1 cannot be reached' starts 2 weave --ip 10.40.0.2

scenario 'it is reinstalled'
disk=$(disk_of 1)
rm -rf "${disk:?}"/weave "${disk:?}"/docker/{swarm,network,containers}
lab poweron 1
d 1 swarm join --token "$(d 2 swarm join-token -q worker)" "$UNDERLAY.2:2377" >/dev/null
launch 1 >/dev/null
wait_for 20 d 2 node demote "$old_node"
wait_for 20 d 2 node rm "$old_node"
wait_for 40 starts 2 weave --ip 10.40.0.2
for number in 1 2 3; do wait_for 20 nothing_lost $number; done

d 2 service rm site >/dev/null
wait_for 30 no_tasks_left
wait_for 20 d 2 network rm web
wait_for 20 d 2 network rm new
launch_down
