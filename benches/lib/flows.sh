# The parts of recovery.sh about flows that outlast a failure, and about a flapping link. Source after failover.sh.
# shellcheck shell=bash
# shellcheck disable=SC2034 # failover.sh reads SERVER and ways.

# Like swarm_replicas, with a published port, and with servers that also answer datagrams and keep connections.
answering_replicas() {
  lab down
  swarm_up 3 WEAVE_PASSWORD=a-long-enough-password WEAVE_PUBLISH_PORTS=8080,8080/udp
  network 1 web "${NETWORK[@]}" --attachable
  run 1 client web
  d 1 service create -d --no-resolve-image --mode global --constraint node.role==worker --name site --network web \
    --container-label site.listed=true --container-label works.weave.publish=8080:80,8080:80/udp --env HOLD=1 \
    lab answer 0 >/dev/null
  wait_for 60 has_running_tasks site 2
}

udp() {
  echo 'established UDP flows lose datagrams'
  answering_replicas
  ways=(['published port']="- udp:$UNDERLAY.1:8080" ['virtual IP']="client udp:$(vip site):80")
  cut_rounds tunnel 1000
}

flap_and_calm_down() {
  for _ in {1..6}; do
    lab cut 3
    pause 2
    lab heal 3
    pause 2
  done
  # cut_rounds adds more than three seconds.
  pause 15
}

flapping() {
  echo 'new connections fail, 20 s after a link has flapped'
  standalone_replicas WEAVE_PASSWORD=a-long-enough-password
  cut_rounds tunnel 1000 flap_and_calm_down
}

# Prints how long a busy connection to the replica on host 3 lasts after that host has gone silent.
time_to_reset() { # ADDRESS PORT WHERE...
  wait_for_preferred_transports
  wait_for 60 prints 2 listed_replicas
  : >"$WORK/connection"
  "${@:3}" python3 -SI "$CLIENTS/flows.py" tcp "$1" "$2" "$(address 3 "$(task_container 3 site)" web)" >"$WORK/connection" &
  wait_for 10 grep -q connected "$WORK/connection"
  pause 3
  lab cut 3
  time_until "$(now_ms)" grep -q reset "$WORK/connection"
  wait $!
}

# Swarm replaces a task that it has given up, so each round has a new swarm.
reset_at_port() {
  answering_replicas >/dev/null
  time_to_reset "$UNDERLAY.1" 8080 on 1
}
reset_at_virtual_ip() {
  answering_replicas >/dev/null
  time_to_reset "$(vip site)" 80 inside 1 client
}

# A reset answers a retransmission, which comes after about 13 seconds, and again after 26.
resets() {
  echo 'established TCP connections are reset'
  ROUNDS=$((ROUNDS < 3 ? ROUNDS : 3)) row '  tunnel: published port' 30000 reset_at_port
  ROUNDS=$((ROUNDS < 3 ? ROUNDS : 3)) row '  tunnel: virtual IP' 30000 reset_at_virtual_ip
}
