#!/usr/bin/env bash
# A task gets clients only from when it listens until swarm withdraws it, through its virtual IP, its name, its published
# port and the catalog. Docker's stop signal is held back, so that nothing has to happen within its two seconds.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/catalog.sh"
. "$LIB/services.sh"

WORKERS=(2 3)

# Each of these prints the addresses of the tasks that host 1 gives clients to.
by_virtual_ip() { client 1 client count "$(vip site)" 80 40 | awk '{print $2}'; }
by_name() { lookup 1 client tasks.site; }
by_port() { on 1 python3 -S "$CLIENTS/client.py" count "$UNDERLAY.1" 8080 40 | awk '{print $2}'; }
by_catalog() { api 1 /containers/json | jq -r '.[].NetworkSettings.Networks.web.IPAddress'; }

# Stops the shims through which Docker would signal the tasks, and records the tasks' addresses.
declare -A held
hold_tasks() {
  local number id
  for number in "${WORKERS[@]}"; do
    for id in $(d "$number" ps -q --no-trunc); do
      held[$(d "$number" inspect -f '{{index .Config.Labels "com.docker.swarm.task.id"}}' "$id")]=$(address "$number" "$id" web)
      on "$number" pkill -STOP -f "containerd-shim.* -id $id"
    done
  done
}

# Prints the addresses of the held tasks that swarm has not withdrawn.
wanted() {
  local task
  d 1 service ps -q --no-trunc -f desired-state=running site | while read -r task; do
    [[ -z ${held[$task]:-} ]] || echo "${held[$task]}"
  done | sort
}
wants_at_most() { (($(wanted | wc -l) <= $1)); } # COUNT

reaches_wanted() { # WAY
  local reached
  reached=$("by_$1" | sort -u) && [[ -n $reached ]] || return 1
  diff <(wanted) <(comm -12 - <(printf '%s\n' "${held[@]}" | sort) <<<"$reached")
}

assert_withdrawn_down_to() { # COUNT
  local way
  wait_for 30 wants_at_most "$1"
  for way in virtual_ip name port catalog; do wait_for 10 reaches_wanted $way; done
}

swarm_up 3 WEAVE_PUBLISH_PORTS=8080
network 1 web --attachable -o "$CATALOG=site."
run 1 client web
for number in "${WORKERS[@]}"; do
  d "$number" create --name base lab >/dev/null
  d "$number" commit --change 'CMD ["sh","-c","sleep 1; exec answer 0"]' --change 'EXPOSE 80' base slow >/dev/null
  d "$number" rm base >/dev/null
done
d 1 service create -d --no-resolve-image --name site --network web --constraint node.role==worker \
  --container-label site.listed=true --container-label "$PUBLISH=8080:80" slow >/dev/null
wait_for 60 has_ready_tasks 1 site 1

scenario 'new tasks take a second to listen'
client_start 1 client "$load" "$(vip site)" 20
d 1 service scale -d site=4 >/dev/null
wait_for 60 has_answers 1 client "$(vip site)" 40 4
client_stop 1 "$load"
assert_empty sed -n /failed/p "$load"

scenario 'a scale-down'
wait_for 20 has_running_tasks site 4
hold_tasks
assert_eq ${#held[@]} 4 'the held tasks'
assert_withdrawn_down_to 4
d 1 service scale -d site=3 >/dev/null
assert_withdrawn_down_to 3

scenario 'another change makes swarm delete that task while it runs'
d 1 service update -d --no-resolve-image --label-add changed=true site >/dev/null
wait_for 30 prints 3 eval 'd 1 service ps -q site | wc -l'
stays $STABLE_SECONDS reaches_wanted virtual_ip

scenario 'a drain'
d 1 node update --availability drain host3 >/dev/null
assert_withdrawn_down_to 2

scenario 'an update'
d 1 service update -d --no-resolve-image --force --update-order start-first --update-parallelism 0 site >/dev/null
assert_withdrawn_down_to 0

scenario 'no task has had its stop signal yet'
for number in "${WORKERS[@]}"; do
  assert_empty d "$number" events --since 1 --until 0s -f type=container -f event=kill
  on "$number" pkill -CONT -f containerd-shim
done
