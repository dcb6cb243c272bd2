#!/usr/bin/env bash
# A container that stops while the plugin is disabled is cleaned up afterwards. A slow-starting
# container keeps its interface while other containers start and exit.
. "$(dirname "$0")/../../lib/hosts.sh"

mesh_up 2
slow_runtime 2 36
local_network 2 web 10.40
run 1 c1 web
run 2 c2 web
there=$(address 1 c1 web)
run 2 slow web --runtime slow &
starting=$!
lab plugin 1 disable -f
# With the plugin down, Docker retries Leave and DeleteEndpoint for 15 s each (moby,
# pkg/plugins/client.go, defaultTimeOut).
within 35 d 1 stop c1
for _ in 1 2 3; do d 2 run --rm lab true; done
lab plugin 1 enable
mesh_ready 2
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
