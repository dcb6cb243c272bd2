#!/usr/bin/env bash
# The daemon is killed repeatedly. The supervisor restarts it, and running containers lose no traffic.
. "$(dirname "$0")/../../lib/hosts.sh"

restart_setup
# Cleanup scripts delete every namespace that `ip netns` lists.
on 1 ip -all netns delete
wait_for 20 on 1 ip -n weave link show lo
for round in 1 2 3; do
  kill_and_replace_daemon 1
  wait_for_recovery 1
  within 5 d 1 run --rm --network web lab true
done
assert_eq "$(weave 1 logs | grep -c 'daemon exited unexpectedly')" 3 "crashes in the plugin's log"
assert_nothing_lost 2 "$ping12" "during daemon crashes"
assert_nothing_lost 3 "$ping32" "between other hosts"

# With the daemon down, deleting the namespace destroys the devices. Status names the containers to
# restart.
lab plugin 1 disable -f
on 1 ip -all netns delete
lab plugin 1 enable
wait_for 20 status_shows 1 'docker restart c1'
d 1 restart -t 1 c1 >/dev/null
assert_reachable_again 2 c2 10.40.0.10
wait_for 10 status_omits 1 'docker restart c1'
