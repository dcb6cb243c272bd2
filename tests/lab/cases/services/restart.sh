#!/usr/bin/env bash
# Virtual IPs keep working across daemon restarts, manager outages, manager changes and a restart of
# all managers.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/services.sh"

# Encrypted traffic would pause with the daemon.
trust_underlay
swarm_up 3
network 1 web --attachable
run 2 probe web
# Without a health check, a new task refuses connections until it listens.
vip_service site web 6 --constraint node.hostname!=host1 "${health[@]}"
wait_for 60 has_ready_tasks 2 site 6
vip=$(vip site)
wait_for 10 has_answers 2 probe "$vip" 80 6

scenario 'daemons restart under load'
load_start 200
kill_and_replace_daemon 2
wait_for 20 has_ready_tasks 2 site 6
sleep 4
load_stop "the client's plugin killed"
assert_eq "$lost" 0 "connections lost during a daemon crash"

scenario "without a manager, the client's daemon can still restart and detect dead tasks"
load_start 200
lab dockerd 1 stop
alone() { has_connections 2 1; }
wait_for 20 alone
kill_and_replace_daemon 2
wait_for 20 alone
sleep 4
wait_for 20 has_ready_tasks 2 site 6
load_stop "no manager reachable, the client's plugin killed"
assert_eq "$lost" 0 "connections lost without a manager"
gone=$(task_container 3 site)
dead=$(address 3 "$gone" web)
d 3 kill -s KILL "$gone" >/dev/null
wait_for_rules "death of a task without a manager" without 2 probe "$vip" "$dead"

scenario 'the manager returns, then all managers restart at once'
lab dockerd 1 start
wait_for 30 has_ready_tasks 2 site 6
manages() { d "$1" node ls >/dev/null; }
wait_for 30 manages 1
# Retry: nodes are re-registering, and Docker rejects updates to an object that has just changed.
promotes() { d 1 node promote host3 >/dev/null; }
wait_for 30 promotes
two_managers() { manages 3; }
wait_for 30 two_managers
# Host 3's tasks outlive their engine. The restarted engine stops them after the plugin is back, but
# long before its API responds.
tasks_of_3() { d 3 ps -q -f label=com.docker.swarm.service.name=site | sort; }
tasks_of_3 >"$WORK/before"
[[ -s $WORK/before ]] || fail "no tasks on host 3"
load_start 200
for number in 1 3; do lab dockerd $number kill9; done
sleep 3
starts=()
for number in 1 3; do lab dockerd $number start & starts+=($!); done
wait "${starts[@]}"
wait_for 60 two_managers
wait_for 60 has_connections 2 2
wait_for 60 has_running_tasks site 6
wait_for 60 has_ready_tasks 2 site 6
load_stop "all managers killed and started again, tasks on one of them"
survivors() { tasks_of_3 | comm -12 - "$WORK/before"; }
assert_empty survivors
assert_eq "$lost" 0 "connections lost while all managers, and the tasks on one, restarted"

scenario 'updates from a different manager are applied'
d 3 node demote host1 >/dev/null
# Demotion takes a while.
works_for_another() { [[ $(d 1 info -f '{{.Swarm.ControlAvailable}}') == false ]]; }
wait_for 60 works_for_another
wait_for 60 manages 3
d 3 service create -d --no-resolve-image --name late --network web --constraint node.hostname==host3 lab answer >/dev/null
wait_for 30 has_ready_tasks 2 late 1
late=$(d 3 service inspect -f '{{range .Endpoint.VirtualIPs}}{{.Addr}}{{end}}' late)
wait_for 10 has_answers 2 probe "${late%/*}" 5 1
d 3 service rm late >/dev/null
wait_for 10 has_no_rule_for 2 probe "${late%/*}"
wait_for 10 has_answers 2 probe "$vip" 80 6
d 3 service rm site >/dev/null
