#!/usr/bin/env bash
# A container that stops while the plugin is disabled is cleaned up afterwards, and one that Docker
# has failed to restart is named. A slow-starting container keeps its interface while other
# containers start and exit.
. "$(dirname "$0")/../../lib/hosts.sh"
trust_underlay

mesh_up 2
slow_runtime 2 36
local_network 2 web 10.40
run 1 c1 web
network 1 other --subnet 10.41.0.0/16
run 1 api other --restart always
run 2 c2 web
there=$(address 1 c1 web)
run 2 slow web --runtime slow &
starting=$!
lab plugin 1 disable -f
# With the plugin down, Docker retries Leave and DeleteEndpoint for 15 s each (moby,
# pkg/plugins/client.go, defaultTimeOut).
on 1 kill "$(container_pid 1 api)"
within 35 d 1 stop c1
for _ in 1 2 3; do d 2 run --rm lab true; done
has_given_up() { [[ $(d 1 inspect -f '{{.State.Status}}' api) == exited ]]; }
wait_for 60 has_given_up
lab plugin 1 enable
mesh_ready 2

wait_for 20 has_warning 1 service-failing 'run `docker start api`'
d 1 start api >/dev/null
wait_for 20 has_no_warning 1 service-failing 'docker start'
d 1 rm -f api >/dev/null
d 1 network rm other >/dev/null

# The container can restart, and its address is freed.
d 1 start c1 >/dev/null
reaches 2 c2 "$(address 1 c1 web)"
assert_reachable_again 2 c2 "$(address 1 c1 web)"
d 1 rm -f c1 >/dev/null
wait_for 10 no_ports_left 1
# Retry until the removal has propagated. A container that failed to start still holds its name.
inherits() { d 2 rm -f heir >/dev/null 2>&1; run 2 heir web --ip "$there"; }
wait_for 5 inherits

wait "$starting" || fail "the slow container did not start"
reaches 2 slow "$(address 2 c2 web)"
