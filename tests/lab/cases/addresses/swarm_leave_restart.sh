#!/usr/bin/env bash
# The manager's daemon is killed between the removal of a node and the takeover of its ranges.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/addresses.sh"

swarm_up 3
for number in 1 2 3; do
  wait_for 8 weave $number prime
  weave $number expose >/dev/null
  weave $number hide
done
for number in 1 2 3; do wait_for 5 owns_something 1 $number; done
has_stored_host3() { on 1 grep -qF "$UNDERLAY.3" /var/lib/weave/swarm-nodes.json; }
wait_for 30 has_stored_host3

# The takeover needs host 2's consent.
lab plugin 2 disable -f
lab poweroff 3
d 1 node rm -f host3 >/dev/null
wait_for 10 omits "$UNDERLAY.3" on 1 cat /var/lib/weave/swarm-nodes.json
kill_daemon 1
lab plugin 2 enable
wait_for 15 has_connections 1 1
wait_for 20 eval 'nothing_lost 1 && owns_nothing 1 3'
