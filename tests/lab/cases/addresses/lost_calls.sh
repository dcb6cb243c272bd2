#!/usr/bin/env bash
# Calls from Docker are lost. Addresses, endpoints and devices that it no longer uses are reclaimed,
# and a container that is still starting keeps its address.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/addresses.sh"

mesh_up 1
slow_runtime 1 10
ipam_network 1 web --subnet 10.102.0.0/24 --ipv6 --subnet fd00:102::/64
has_active() { [[ $(ipam 1 '[.ipam.subnets[].peers[].used_addresses] | add') == "$1" ]]; }
has_ports() { [[ $(links_in_weave_namespace 1 | grep -c '^vp') == "$1" ]]; }

run 1 slow web --runtime slow &
wait_for 10 has_ports 1
wait_for 10 on 1 grep -q /netns/ /run/weave/endpoints.json
kill_daemon 1
wait_for 15 daemon_responds 1
stays 3 has_active 2
wait $!

# The container keeps running, so its sandbox gives no sign that the endpoint is gone.
run 1 leaver web
lab plugin 1 disable -f
d 1 network disconnect web leaver
lab plugin 1 enable
wait_for 15 daemon_responds 1
# Docker never receives this address, and the daemon is not restarted afterwards.
assert_contains "$(call 1 RequestAddress '{"PoolID":"weave-local-10.102.0.0/24"}')" 10.102.0.
wait_for 70 has_ports 1
wait_for 70 has_active 2
