#!/usr/bin/env bash
# The Redis Cluster of the examples keeps its data when all tasks are replaced at once. Without the
# label, it stays broken.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/fixed_ip.sh"

fixed_up 2
image_with redis:7-alpine redis-server=redis-check-rdb redis-cli=redis-cli
client=$(task_container 1 probe)

redis() { inside 1 "$client" timeout 10 redis-cli -c -h "$@"; } # ADDRESS ARGS...
members() { lookup 1 "$client" "tasks.$1_node"; } # STACK
all_say() { # STACK TEXT ARGS...
  local address count=0
  for address in $(members "$1"); do redis "$address" "${@:3}" | matches -F "$2" && ((++count)); done
  ((count == 3))
}
# These keys are on three different members.
has_data() { local key; for key in a b c; do all_say "$1" "value-$key" get $key || return; done; } # STACK
tasks() { d 1 service ps -f desired-state=running --format '{{.ID}} {{.CurrentState}}' "$1_node" | awk '$2 == "Running" {print $1}'; }
are_replaced() { [[ $(tasks "$1" | grep -cvxF "$2") == 3 ]]; } # STACK OLD-TASKS

sed "/labels:/d; /$FIXED/d" "$WORK/examples/fixed-ip/redis.yaml" >"$WORK/examples/fixed-ip/control.yaml"
trap 'rm -rf "$WORK/data"' EXIT
for stack in redis control; do
  mkdir -p "$WORK/data/$stack"
  typed_in_examples 1 "DATA=$WORK/data/$stack docker stack deploy --resolve-image never -c fixed-ip/$stack.yaml $stack"
done
for stack in redis control; do wait_for 60 all_say $stack PONG ping; done
readme_follow 'Form the cluster' >/dev/null
inside 1 "$client" redis-cli --cluster create $(members control | sed 's/$/:6379/') --cluster-yes >/dev/null

for stack in redis control; do
  wait_for 30 all_say $stack cluster_state:ok cluster info
  for key in a b c; do wait_for 10 prints OK redis "$(members $stack | sed -n 1p)" set $key value-$key; done
  wait_for 10 has_data $stack

  old=$(tasks $stack)
  d 1 service update -d --force --no-resolve-image --update-parallelism 0 "${stack}_node" >/dev/null
  wait_for 60 are_replaced $stack "$old"
done

scenario 'the cluster with fixed addresses recovers'
wait_for 30 all_say redis cluster_state:ok cluster info
wait_for 30 has_data redis

scenario 'the control does not'
wait_for 60 all_say control cluster_slots_pfail:109 cluster info
wait_for 30 all_say control cluster_state:fail cluster info
stays 10 all_say control cluster_state:fail cluster info
d 1 stack rm redis control
wait_for 30 is_gone_from 1 redis_node
