#!/usr/bin/env bash
# Names, published ports, virtual IPs, the catalog and the status agree on which replicas can serve. Of two
# replicas, that on host 3 goes through every state. Names exist on standalone hosts, and virtual IPs in a swarm.
# Established UDP flows follow the same rule, and TCP connections to a dead host end.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/catalog.sh"
. "$LIB/services.sh"

SETTINGS=(WEAVE_PASSWORD=a-long-enough-password 'WEAVE_PUBLISH_PORTS=8080,8080/udp')
NETWORK=(--subnet 10.80.0.0/16 -o "$CATALOG=site.")
HEALTH=(--health-cmd 'test ! -e /tmp/sick' --health-interval 2s --health-retries 1 --health-timeout 5m)

# Each of these prints how many replicas host 1 gives clients to.
by_name() { d 1 exec client getent ahostsv4 site | awk '!seen[$1]++' | wc -l; }
by_port() { on 1 python3 -S "$CLIENTS/client.py" count "$UNDERLAY.1" 8080 24 | wc -l; }
by_virtual_ip() { answers 1 client "$(vip site)" 24; }
by_catalog() { api 1 /containers/json | jq 'map(select(.Status | endswith("(healthy)"))) | length'; }
by_status() { report 1 | jq '[.health.services[] | select(.name | endswith("site")).hosts[] | select(.reachable).ready] | add'; }

flows_at_port() { on 1 python3 -S "$CLIENTS/flows.py" "$1" "$UNDERLAY.1" 8080 "$2"; } # udp|tcp ARGUMENT
flows_at_virtual_ip() { inside 1 client python3 -S "$CLIENTS/flows.py" "$1" "$(vip site)" 80 "$2"; } # udp|tcp ARGUMENT

# Flows don't move back, so each state needs new ones.
first_port=10000
flows_reach() { # COUNT
  local way
  for way in "${flow_ways[@]}"; do wait_for 5 prints "$1" "flows_at_$way" udp $first_port; done
}
start_flows() {
  first_port=$((first_port + 100))
  flows_reach 2
}

all_give() { # COUNT
  local way
  for way in "${ways[@]}"; do wait_for 20 prints "$1" "by_$way"; done
}

replica() { d 3 ps -q -f label=site.listed; }
drop_udp() { on 3 iptables "$1" INPUT -p udp --dport 6783 -j DROP; } # -I|-D
kill_behind_docker() {
  local process
  process=$(container_pid 3 "$(replica)")
  on 3 sh -ec "kill -STOP \$(cat /run/docker.pid); kill -KILL $process"
}
kill_behind_docker_and_new_daemon() {
  local process
  process=$(container_pid 3 "$(replica)")
  on 3 sh -c 'kill -STOP "$(cat /run/docker.pid)"'
  kill_and_replace_daemon 3
  on 3 kill -KILL "$process"
}
resume_docker() {
  on 3 sh -c 'kill -CONT "$(cat /run/docker.pid)"'
  # nsenter has stopped along with dockerd.
  kill -CONT "$(<"$RUN/host3/dockerd.outer")"
}

open_connections() {
  local way target
  target=$(address 3 "$(replica)" web)
  for way in "${flow_ways[@]}"; do
    "flows_at_$way" tcp "$target" >"$WORK/connection-$way" &
    wait_for 10 grep -q connected "$WORK/connection-$way"
  done
}
cut_with_connections() {
  open_connections
  lab cut 3
}
reboot_with_connections() {
  open_connections
  lab reboot 3
}
connections_are_reset() {
  local way
  for way in "${flow_ways[@]}"; do wait_for 30 grep -q 'reset by peer' "$WORK/connection-$way"; done
}

state() { # NAME ENTER LEAVE
  scenario "${ways[0]}: $1"
  start_flows
  eval "$2"
  all_give 1
  flows_reach 1
  eval "$3"
  all_give 2
}

# Swarm replaces a task that is unhealthy or has stopped, so those states are tried without it.
common_states() {
  all_give 2
  state paused 'd 3 pause "$(replica)"' 'd 3 unpause "$(replica)"'
  state 'its host has a session, but no transport' 'drop_udp -I' 'drop_udp -D'
  state "its host's daemon is stopped" 'lab plugin 3 disable -f' 'lab plugin 3 enable'
}

mesh_up 3 "${SETTINGS[@]}"
for number in 1 2 3; do network $number web "${NETWORK[@]}" --ipam-driver "$PLUGIN"; done
run 1 client web
start_site() { # N NAME [ARGS...]
  d "$1" run -d --name "$2" --network web --label site.listed=true --label works.weave.publish=8080:80,8080:80/udp --env HOLD=1 --stop-timeout 600 \
    --label com.docker.compose.project=shop --label com.docker.compose.service=site "${HEALTH[@]}" "${@:3}" lab answer 600 >/dev/null
}
for number in 2 3; do start_site $number "site$number" --network-alias site; done

ways=(name port catalog status) flow_ways=(port)
common_states
state unhealthy 'd 3 exec site3 touch /tmp/sick' 'd 3 exec site3 rm /tmp/sick'
state stopping 'd 3 kill -s TERM site3' 'd 3 restart -t 0 site3'
state stopped 'd 3 stop -t 0 site3' 'd 3 start site3'
state 'its host is cut off' cut_with_connections 'connections_are_reset; lab heal 3'
state 'its host has rebooted without it' reboot_with_connections 'connections_are_reset; d 3 start site3'
# The status reports that Docker hangs instead.
ways=(name port catalog)
state 'its process has ended while Docker hangs' kill_behind_docker 'resume_docker; d 3 wait site3; d 3 start site3'
ways=(port)
state 'so it has after a restart of the daemon' kill_behind_docker_and_new_daemon 'resume_docker; d 3 wait site3; d 3 start site3'
ways=(name port catalog status)

scenario "a host without a transport gets no clients from a new daemon, nor those of a host without a daemon"
drop_udp -I
wait_for 60 has_warning 1 path-down
kill_and_replace_daemon 1
for way in name catalog; do wait_for 20 eval "[[ \$(by_$way) != 0 ]]" && prints 1 "by_$way"; done
lab plugin 2 disable -f
pause 8
[[ $(d 1 exec client getent ahostsv4 site | awk '{print $1}' | sort -u) == "$(address 2 site2 web)" ]]
lab plugin 2 enable
drop_udp -D
all_give 2

scenario 'a job of docker compose run is no replica'
start_site 3 job --label com.docker.compose.oneoff=True
wait_for 20 prints healthy d 3 inspect -f '{{.State.Health.Status}}' job
pause $STABLE_SECONDS
all_give 2
d 3 rm -f job >/dev/null

scenario 'the last replica stays, however silent its host is'
d 2 rm -f site2 >/dev/null
all_give 1
run 2 blog web --label site.listed=true
run 3 wiki web --label site.listed=true
wait_for 20 prints 3 eval 'api 1 /containers/json | jq length'
drop_udp -I
wait_for 20 prints null by_status
ways=(name catalog)
all_give 1
prints 3 eval 'api 1 /containers/json | jq length'
drop_udp -D

lab down
swarm_up 3 "${SETTINGS[@]}"
network 1 web "${NETWORK[@]}" --attachable
run 1 client web
d 1 service create -d --no-resolve-image --name site --network web --mode global --constraint node.role==worker \
  --container-label site.listed=true --container-label works.weave.publish=8080:80,8080:80/udp --env HOLD=1 \
  --health-cmd true --health-interval 2s --health-retries 600 lab answer 0 >/dev/null
wait_for 60 has_running_tasks site 2

ways=(virtual_ip port catalog status) flow_ways=(virtual_ip port)
common_states
ways=(virtual_ip port catalog)
state 'its process has ended while Docker hangs' kill_behind_docker resume_docker
ways+=(status)
scenario 'virtual_ip: its host has rebooted without it'
all_give 2
reboot_with_connections
connections_are_reset
wait_for 60 has_running_tasks site 2
scenario 'virtual_ip: its host is cut off, and swarm does not notice'
d 1 swarm update --dispatcher-heartbeat 10m >/dev/null
pause 6
all_give 2
start_flows
cut_with_connections
all_give 1
flows_reach 1
connections_are_reset
lab down
