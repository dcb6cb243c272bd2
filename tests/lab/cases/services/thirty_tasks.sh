#!/usr/bin/env bash
# Scales from one task to SCALE tasks and back under RATE connections per second. No connection is
# lost, and every task receives traffic. Engines start only a few containers per second, so a larger
# SCALE takes longer.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/services.sh"
SCALE=${SCALE:-30}
RATE=${RATE:-100}

swarm_up 3
network 1 web --attachable
run 2 probe web
# Health checks dominate the load, so limit them to two per second in total. Stopping tasks linger
# for most of the grace period, like a server that shuts down gracefully.
linger=8 vip_service site web 1 --stop-grace-period 10s "${health[@]}" --health-interval $((SCALE / 2))s
wait_for 120 has_ready_tasks 2 site 1
vip=$(vip site)
wait_for 10 has_answers 2 probe "$vip" 10 1
load_start "$RATE"
begin=$(now_ms)
d 1 service scale -d site="$SCALE" >/dev/null
wait_for 600 has_ready_tasks 2 site "$SCALE"
echo "figure: 1 to $SCALE tasks after $(($(now_ms) - begin)) ms"
client 2 probe count "$vip" 80 $((SCALE * 100)) >"$WORK/spread"
assert_eq "$(wc -l <"$WORK/spread")" "$SCALE" "tasks that answered"
echo "figure: $((SCALE * 100)) connections over $SCALE tasks: $(spread "$WORK/spread") % from the mean at most"
begin=$(now_ms)
d 1 service scale -d site=1 >/dev/null
one_left() { [[ $(rules 2 probe "$vip" | wc -l) == 1 ]]; }
wait_for 600 one_left
wait_for 600 has_running_tasks site 1
sleep 3
echo "figure: $SCALE to 1 tasks after $(($(now_ms) - begin)) ms"
load_stop "scaling 1, $SCALE, 1 under $RATE connections/s"
assert_eq "$lost" 0 "connections lost while scaling"
