#!/usr/bin/env bash
# Containers keep their connectivity while their engine is killed, and recover when it restarts.
. "$(dirname "$0")/../../lib/hosts.sh"

restart_setup
lab dockerd 1 kill9
stays 3 grep -q 'bytes from' "$ping12"
assert_nothing_lost 2 "$ping12" "while the engine is down"
within 15 lab dockerd 1 start
wait_for_recovery 1
assert_nothing_lost 3 "$ping32" "between other hosts"
