#!/usr/bin/env bash
# A `weave reset` that fails or is killed leaves a working member of the mesh. The last host needs no
# peer to reset.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"
. "$LIB/addresses.sh"

# Asserts that host 2 recreates the network `weave`, and can start a container on it.
assert_working() {
  d 2 network prune -f >/dev/null
  wait_for 30 has_weave_network 2
  d 2 run --rm --network weave lab true
}

count_logged() { weave 2 logs | grep -cF "$1" || true; } # TEXT

launch_up 2
for number in 1 2; do d $number run --rm --network weave lab true; done
share=$(owned 2 2)

scenario 'the only peer is connected, but does not respond'
signal_plugin 1 STOP
assert_exit 1 'weave remove' weave 2 reset --yes
signal_plugin 1 CONT
assert_eq "$(owned 2 2)" "$share" 'addresses after a failed reset'
assert_working

scenario 'the host is cut off'
lab cut 2
wait_for 60 has_lost 2 1
assert_exit 1 'no other host' weave 2 reset --yes
assert_working

scenario 'the command is killed while it waits for a peer'
attempts=$(count_logged 'leaving the IPAM ring')
on 2 sh -c 'echo $$ >/run/reset.pid; exec "$1" reset --yes' - "$WEAVE" &
command=$!
wait_for 60 has_changed "$attempts" count_logged 'leaving the IPAM ring'
# On a slow machine, the command may have failed by itself.
on 2 pkill -9 -F /run/reset.pid || true
wait $command || true
assert_working
lab heal 2
wait_for 60 has_connections 2 1
assert_eq "$(owned 2 2)" "$share" 'addresses after an interrupted reset'

scenario 'the command ends between the transfer and the removal of the plugin'
run 2 kept weave
wait_for 60 on 2 flock --shared /run/weave \
  curl -sf --unix-socket /run/weave/control.sock -H 'Content-Type: application/json' -d '"reset"' http://weave/command
wait_for 30 prints 1 owned 1 2
assert_refused 'used by' d 1 run --rm --network weave --ip "$(address 2 kept weave)" lab true
d 2 rm -f kept >/dev/null
assert_working

scenario 'all hosts reset, one after another'
for number in 1 2; do
  weave $number reset --yes
  on $number test ! -e /var/lib/weave
done
