#!/usr/bin/env bash
# A fixed address survives restarts, a partition, a power failure and a change of leader.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/fixed_ip.sh"

ADDRESS=10.90.0.53
allow_on() { d 1 node update --label-add allowed=yes "host$1" >/dev/null; } # N

fixed_up 3
allow_on 3
fixed_service server $ADDRESS --constraint node.labels.allowed==yes --container-label "$ALLOW=probe"
wait_for 30 leads_to 1 $ADDRESS 3 server
allow_on 2

scenario 'a restart of the daemon'
task=$(task_container 3 server)
kill_and_replace_daemon 3
mesh_ready 3
recovers 10 leads_to 1 $ADDRESS 3 server
assert_eq "$(task_container 3 server)" "$task" 'the task'

scenario 'in a partition, the replacement has the address, and afterwards only it does'
lab cut 3
wait_for 60 leads_to 1 $ADDRESS 2 server
wait_for 5 leads_to 3 $ADDRESS 3 server
lab heal 3
wait_for 60 is_gone_from 3 server
wait_for 60 has_running_tasks probe 3
for number in 1 3; do wait_for 30 leads_to $number $ADDRESS 2 server; done
recovers 5 leads_to 1 $ADDRESS 2 server
wait_for 30 prints $ADDRESS lookup 1 "$(task_container 1 probe)" tasks.server
wait_for 10 has_no_warning 2 any 'is also used by'

# Host 3 still owns the address, because it could not transfer it.
scenario 'start-first fails with a borrowed address, on the same host and on its owner'
task=$(task_container 2 server)
for number in 2 3; do
  move server $number --update-order start-first
  wait_for 30 has_error server "^host$number .*already used by container server.1.* on host host2.*stop-first"
  assert_eq "$(task_container 2 server)" "$task" 'the serving task'
  recovers 5 leads_to 1 $ADDRESS 2 server
done

scenario "the paused update does not take the address while the old task's daemon is unreachable"
failures() { d 1 service ps --format '{{.ID}} {{.CurrentState}}' server | awk '$2 == "Failed" {print $1}' | sort; }
has_failed_since() { failures | matches -vxF "$1"; } # FAILURES
on 2 nft 'add table inet mute; add chain inet mute in { type filter hook input priority -10; }
  add rule inet mute in th dport 6783 drop; add rule inet mute in th sport 6783 drop'
wait_for 40 has_connections 2 0
wait_for 40 has_connections 3 1
wait_for 40 has_connections 1 1
for _ in 1 2; do wait_for 20 has_failed_since "$(failures)"; done
assert_empty task_container 3 server
on 2 nft delete table inet mute
mesh_ready 3
move server 3 --update-order stop-first
wait_for 30 leads_to 1 $ADDRESS 3 server

scenario 'after a power failure, only the replacement can take the address'
lab poweroff 3
fixed_service other $ADDRESS --constraint node.hostname==host1
wait_for 60 has_error other 'belongs to service server'
d 1 service rm other >/dev/null
move server 2
wait_for 60 leads_to 1 $ADDRESS 2 server
lab poweron 3
mesh_ready 3
wait_for 60 leads_to 3 $ADDRESS 2 server
recovers 5 leads_to 1 $ADDRESS 2 server

scenario 'a restart of the Engine while a task waits to start'
fixed_service waiting 10.90.0.54 --constraint node.hostname==host3 --restart-delay 15s
wait_for 60 runs_on 3 waiting
d 3 kill "$(task_container 3 waiting)" >/dev/null
is_created() { d 3 ps -aq -f status=created -f name=waiting | matches .; }
was_created() { is_created || runs_on 3 waiting; }
wait_for 20 was_created
lab dockerd 3 restart
wait_for 90 leads_to 1 10.90.0.54 3 waiting
d 1 service rm waiting >/dev/null

scenario 'a change of leader'
d 1 node promote host2 host3 >/dev/null
has_managers() { [[ $(d 2 node ls --format '{{.ManagerStatus}}' | grep -cE 'Leader|Reachable') == 3 ]]; }
has_new_leader() { d 2 node ls --format '{{.Hostname}} {{.ManagerStatus}}' | matches -E 'host[23] Leader'; }
wait_for 30 has_managers
task=$(task_container 2 server)
lab dockerd 1 stop
wait_for 60 has_new_leader
lab dockerd 1 start
wait_for 60 has_managers
wait_for 60 leads_to 1 $ADDRESS 2 server
assert_eq "$(task_container 2 server)" "$task" 'the task'
wait_for 30 move server 3
wait_for 90 leads_to 1 $ADDRESS 3 server
