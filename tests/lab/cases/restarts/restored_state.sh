#!/usr/bin/env bash
# Restoring an older backup of /var/lib/weave, or losing the directory, cuts off no container.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"

launch_up 2
on 1 tar -C /var/lib -cf /run/backup.tar weave

local_network 2 late 10.77
network 1 idle --subnet 10.78.0.0/24
for number in 1 2; do run $number c$number late; done
run 1 attached none
weave 1 attach 10.77.9.1/16 attached >/dev/null
remote=$(address 2 c2 late)
wait_for 5 reaches 1 attached "$remote"

knows_idle_network() { on 1 grep -q 10.78.0.0/24 /var/lib/weave/networks.json; }

for restore in 'tar -C /var/lib -xf /run/backup.tar' true; do
  echo "-- $restore"
  weave 1 stop
  on 1 sh -c "rm -rf /var/lib/weave && $restore"
  launch 1 $(peer_list 2) >/dev/null
  wait_for 10 knows_idle_network

  wait_for 10 reaches 1 c1 "$remote"
  wait_for 10 reaches 1 attached "$remote"
  assert_contains "$(attached 1 attached)" 10.77.9.1/16
  d 1 run --rm --network idle lab true
  run 1 new late
  wait_for 10 reaches 2 c2 "$(address 1 new late)"
  d 1 rm -f new >/dev/null
done
for number in 1 2; do clean_host $number; done
launch_down
