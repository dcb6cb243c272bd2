#!/usr/bin/env bash
# A task whose fixed address cannot be honoured fails with the reason and the remedy.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/fixed_ip.sh"

fixed_up 2

scenario 'labels and networks that cannot work'
network 1 builtin --subnet 10.91.0.0/24 --ip-range 10.91.0.128/25
network 1 whole --ipam-driver "$PLUGIN" --subnet 10.92.0.0/24
network 1 routed --ipam-driver "$PLUGIN" --subnet 10.93.0.0/24 --ip-range 10.93.0.128/25 --gateway 10.93.0.1
assert_task_fails() { # NETWORK VALUE PATTERN [ARGS...]
  local name=refused$((++count))
  d 1 service create -d --no-resolve-image --name $name --network "$1" --restart-condition none \
    --container-label "$FIXED=$2" "${@:4}" lab >/dev/null
  wait_for 30 has_error $name "label $FIXED: .*$3"
  assert_eq "$(running_tasks $name)" 0 "running tasks with $2"
  d 1 service rm $name >/dev/null
}
count=0
assert_task_fails builtin 10.91.0.5 'recreate it with .*--ipam-driver'
assert_task_fails whole 10.92.0.5 'has no --ip-range.*recreate the network'
assert_task_fails routed 10.93.0.1 'is the gateway.*choose another address'
assert_task_fails fixed 10.90.0.200 'within the --ip-range.*choose an address outside'
assert_task_fails fixed 10.99.0.5 'on none of the task.s networks; choose'
assert_task_fails fixed 10.90.0.5-10.90.0.6 'global service.*use a replicated service' --mode global
assert_task_fails fixed 10.90.0 'neither an IPv4 address.*write 10'

scenario 'start-first fails on the same host and on another, and the old task keeps serving'
fixed_service first 10.90.0.53 --constraint node.hostname==host2
wait_for 30 leads_to 1 10.90.0.53 2 first
old=$(task_container 2 first)
for number in 2 1; do
  move first $number --update-order start-first
  wait_for 30 has_error first "^host$number .*already used by container first.1.* on host host2.*stop-first"
  assert_eq "$(task_container 2 first)" "$old" 'the serving task'
  recovers 5 leads_to 1 10.90.0.53 2 first
done
move first 1 --update-order stop-first
wait_for 30 leads_to 2 10.90.0.53 1 first

scenario 'a second service with the same address fails, and names the first'
fixed_service second 10.90.0.53 --constraint node.hostname==host2
wait_for 30 has_error second 'belongs to service first; choose another address'
wait_for 10 has_warning 1 fixed-address 'service second cannot have the fixed address 10.90.0.53, which belongs to service first'

scenario "the first keeps it without a task and through a restart of the manager's daemon"
d 1 service scale -d first=0 >/dev/null
wait_for 30 is_gone_from 1 first
kill_and_replace_daemon 1
wait_for 20 has_warning 1 fixed-address 'which belongs to service first'
stays 10 is_gone_from 2 second
d 1 service rm first >/dev/null
wait_for 30 leads_to 1 10.90.0.53 2 second
wait_for 10 has_no_warning 1 fixed-address 'belongs to service'
d 1 service rm second >/dev/null

scenario 'the older service wins if both start at once on two hosts'
for number in 1 2; do replicas=0 fixed_service rival$number 10.90.0.54 --constraint node.hostname==host$number; done
d 1 service scale -d rival1=1 rival2=1 >/dev/null
wait_for 30 has_error rival2 'belongs to service rival1'
recovers 30 leads_to 2 10.90.0.54 1 rival1
d 1 service rm rival1 rival2 >/dev/null

scenario 'a global service has its address on only one node'
d 1 service create -d --no-resolve-image --name everywhere --network fixed --mode global --container-label "$FIXED=10.90.0.56" lab >/dev/null
wait_for 30 has_error everywhere 'a global service must be restricted to one node'
wait_for 10 has_running_tasks everywhere 1
d 1 service rm everywhere >/dev/null

scenario 'the task fails while the plugin cannot query the Engine'
on 2 mv /run/docker.sock /run/docker.sock.hidden
fixed_service blind 10.90.0.55 --constraint node.hostname==host2
wait_for 30 has_error blind 'failed to look up the task'
assert_eq "$(running_tasks blind)" 0 'running tasks'
on 2 mv /run/docker.sock.hidden /run/docker.sock
wait_for 30 leads_to 1 10.90.0.55 2 blind
