#!/usr/bin/env bash
# One host recovers from a power loss, then all hosts do.
. "$(dirname "$0")/../../lib/hosts.sh"

restart_setup
run 1 gone web --ip 10.40.0.11
lab reboot 1
wait_for_recovery 1
# The address of a container that did not survive the reboot is freed.
take_over() { d 3 rm -f heir >/dev/null 2>&1; run 3 heir web --ip 10.40.0.11; }
wait_for 5 take_over
reaches 2 c2 10.40.0.11
assert_nothing_lost 3 "$ping32" "between other hosts"
on 2 pkill -INT -x ping

for number in 1 2 3; do lab poweroff $number; done
pids=()
for number in 1 2 3; do lab poweron $number & pids+=($!); done
wait "${pids[@]}"
mesh_ready 3
for number in 1 2 3; do wait_for 10 plugin_enabled $number; done
assert_reachable_again 1 c1 10.40.0.20
assert_reachable_again 2 c2 10.40.0.30
all_reach_all 1:c1:10.40.0.10 2:c2:10.40.0.20 3:c3:10.40.0.30
