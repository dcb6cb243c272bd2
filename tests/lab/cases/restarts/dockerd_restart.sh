#!/usr/bin/env bash
# After an engine restart, its peers and containers recover, and other hosts are unaffected.
. "$(dirname "$0")/../../lib/hosts.sh"

restart_setup
within 30 lab dockerd 1 stop
within 15 lab dockerd 1 start
wait_for_recovery 1
assert_nothing_lost 3 "$ping32" "between other hosts"
on 2 pkill -INT -x ping
# A network created before the restart accepts new containers.
run 1 later web --ip 10.40.0.11
reaches 2 c2 10.40.0.11
