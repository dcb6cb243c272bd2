#!/usr/bin/env bash
# Tasks are removed from load balancing when their health check fails, they die or their host dies.
# UDP flows move to another task, and connections to other tasks are unaffected.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/services.sh"

swarm_up 3
network 1 web --attachable
run 2 probe web
run 1 third web
# Swarm stops unhealthy tasks. With this many retries, the container keeps running instead.
d 1 service create -d --no-resolve-image --name sick --network web --mode global --env HOLD=1 \
  --health-cmd 'test -e /tmp/well' --health-interval 1s --health-retries 600 lab answer >/dev/null
sick_tasks() { for number in 1 2 3; do [[ -n $(task_container $number sick) ]] || return 1; done; }
wait_for 60 sick_tasks
vip=$(vip sick)
known() { [[ $(report 2 | jq '[.services[].tasks[]] | length') == 3 ]]; }
wait_for 20 known
assert_eq "$(ready_tasks 2 sick)" 0 "tasks that are ready before their health check passes"
declare -A task
for number in 1 2 3; do
  container=$(task_container $number sick)
  task[$number]=$(address $number "$container" web)
  d $number exec "$container" touch /tmp/well
  healthy() { [[ $(d $number inspect -f '{{.State.Health.Status}}' "$container") == healthy ]]; }
  wait_for 20 healthy
  wait_for_rules "health check passes on host $number" with 2 probe "$vip" "${task[$number]}"
done

scenario 'a task fails its health check'
# Swarm only stops it later.
d 1 service create -d --no-resolve-image --name frail --network web --health-cmd 'test ! -e /tmp/ill' \
  --health-interval 1s --health-retries 1 --stop-grace-period 20s --constraint node.hostname==host3 lab answer 20 >/dev/null
wait_for 60 has_ready_tasks 2 frail 1
frail=$(task_container 3 frail)
wait_for_rules "health check passes" with 2 probe "$(vip frail)" "$(address 3 "$frail" web)"
d 3 exec "$frail" touch /tmp/ill
ill() { [[ $(d 3 inspect -f '{{.State.Health.Status}}' "$frail") == unhealthy ]]; }
wait_for 20 ill
wait_for_rules "health check fails" without 2 probe "$(vip frail)" "$(address 3 "$frail" web)"
assert_eq "$(d 3 inspect -f '{{.State.Running}}' "$frail")" true "the container with the failing health check runs"
d 1 service rm frail >/dev/null

scenario 'a paused task'
# Docker reports a container as unhealthy from a pause until its next check. Only the first check of
# this task ever completes, so it must return to service without another one.
vip_service napping web 1 --constraint node.hostname==host3 --health-interval 1s --health-timeout 1h \
  --health-cmd 'test ! -e /tmp/checked || sleep 3600; touch /tmp/checked'
wait_for 60 has_ready_tasks 2 napping 1
napping=$(task_container 3 napping)
d 3 pause "$napping" >/dev/null
wait_for 10 has_ready_tasks 2 napping 0
d 3 unpause "$napping" >/dev/null
wait_for 10 has_ready_tasks 2 napping 1
wait_for 10 has_answers 2 probe "$(vip napping)" 4 1
d 1 service rm napping >/dev/null

# An established connection must survive all following steps, as long as its task does.
wait_for 10 has_answers 2 probe "$vip" 40 3
# Starts clients until one reaches the given task. Each uses a new flow, so thirty attempts miss one
# of three tasks with a probability of 1 in 200,000.
client_to() { # N CONTAINER FILE SERVER
  local tries
  for ((tries = 0; tries < 30; tries++)); do
    client_start "$1" "$2" "$3" "$vip" 20
    [[ $(head -n 1 "$3" | cut -d' ' -f2) != "$4" ]] || return 0
    client_stop "$1" "$3"
  done
  fail "none of $tries clients got to $4"
}
client_to 2 probe "$WORK/hold" "${task[2]}"

# Starts a UDP flow to the task on the given host.
flow_to() { # TASK-HOST
  local container
  container=$(task_container "$1" sick)
  client_to 2 probe "$WORK/flow" "${container:0:12}"
}
# Prints the longest gap between responses, in milliseconds.
longest_gap() { # FILE
  grep -v failed "$1" | awk 'NR > 1 && $1 - last > gap {gap = $1 - last} {last = $1} END {printf "%d\n", gap * 1000}'
}

scenario "the flow's task dies, and swarm replaces it"
flow_to 3
d 3 kill -s KILL "$(task_container 3 sick)" >/dev/null
wait_for_rules "death of a task" without 2 probe "$vip" "${task[3]}"
wait_for_rules "the same event" without 1 third "$vip" "${task[3]}"
sleep 2
client_stop 2 "$WORK/flow"
assert_eq "$(cut -d' ' -f2 "$WORK/flow" | grep -v failed | uniq | wc -l)" 2 "tasks that answered one flow"
gap=$(longest_gap "$WORK/flow")
echo "figure: a flow of datagrams whose task died waits $gap ms"
# Waiting for conntrack expiry would take at least 30 s (nf_conntrack_udp_timeout).
assert_at_most "$gap" 25000 "longest gap in the flow, in ms"

scenario 'a host dies'
# Its peers notice when the sessions close or time out.
renewed() { container=$(task_container 3 sick) && [[ -n $container ]] && d 3 exec "$container" touch /tmp/well; }
wait_for 40 renewed
task[3]=$(address 3 "$container" web)
wait_for 20 rules_with 2 probe "$vip" "${task[3]}"
flow_to 3
mkdir -p "$WORK/lost"
wait_for 20 rules_with 1 third "$vip" "${task[3]}"
client_to 1 third "$WORK/lost/hold" "${task[3]}"
# Cut the link first so that, as in a power failure, no connection is closed cleanly.
lab cut 3
lab poweroff 3
wait_for 20 has_connections 2 1
wait_for_rules "host failure detected by the mesh" without 2 probe "$vip" "${task[3]}"
wait_for_rules "the same event" without 1 third "$vip" "${task[3]}"
client 2 probe count "$vip" 80 200 | tee "$WORK/answers"
assert_eq "$(wc -l <"$WORK/answers")" 2 "tasks that answer without host 3"
sleep 1
client_stop 2 "$WORK/flow"
echo "figure: a flow of datagrams whose host died waits $(longest_gap "$WORK/flow") ms"
assert_eq "$(cut -d' ' -f2 "$WORK/flow" | grep -v failed | uniq | wc -l)" 2 "tasks that answered one flow"
client_stop 2 "$WORK/hold"
echo "figure: an established connection to another task: $(wc -l <"$WORK/hold") answers, $(grep -c failed "$WORK/hold" || true) failed"
assert_eq "$(cut -d' ' -f2 "$WORK/hold" | sort -u)" "${task[2]}" "answers on an established connection"

scenario 'once swarm marks the host as down, connections to its task are reset'
is_reset() { grep -q 'reset by peer' "$WORK/lost/hold"; }
wait_for 120 is_reset
client_stop 1 "$WORK/lost/hold"
awk '!/failed/ {last = $1} /reset by peer/ {printf "figure: a connection whose host died is reset %d s after its last answer\n", $1 - last; exit}' "$WORK/lost/hold"
