#!/usr/bin/env bash
# Running containers keep their connectivity while the plugin is forcibly disabled and re-enabled.
. "$(dirname "$0")/../../lib/hosts.sh"

restart_setup
lab plugin 1 disable -f
assert_refused weave.sock d 1 run --rm --network web lab true
# Docker does not notify a disabled plugin, which has to clean up removed containers by itself.
d 3 rm -f c3 >/dev/null
run 1 lone none
lab plugin 3 disable -f
lab plugin 3 enable
within 2 lab plugin 1 enable
wait_for_recovery 1
assert_nothing_lost 2 "$ping12" "while the plugin is disabled"
on 3 pkill -INT -x ping || true
run 1 later web --ip 10.40.0.11
reaches 2 c2 10.40.0.11
