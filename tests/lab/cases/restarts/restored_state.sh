#!/usr/bin/env bash
# Restoring an older backup of /var/lib/weave, or losing the directory, cuts off no container.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"

launch_up 2
run 1 early weave
on 1 tar -C /var/lib -cf /run/backup.tar weave

local_network 2 late 10.77
network 1 idle --subnet 10.78.0.0/24
for number in 1 2; do run $number c$number late; done
run 1 attached none
weave 1 attach 10.77.9.1/16 attached >/dev/null
remote=$(address 2 c2 late)
wait_for 5 reaches 1 attached "$remote"

# Each host receives a range from the other, which the backup knows nothing about. The subnet is one
# that the plugin could have chosen.
for number in 1 2; do network $number shared --ipam-driver "$PLUGIN" --subnet 10.50.0.0/20; done
for host_part in 0.10 15.10; do
  run 1 "one-$host_part" shared --ip "10.50.$host_part"
  run 2 "two-$host_part" shared --ip "10.50.${host_part}1"
done
wait_for 5 reaches 1 one-0.10 10.50.0.101
d 1 stop -t 0 one-0.10 one-15.10 >/dev/null

knows_idle_network() { on 1 grep -q 10.78.0.0/24 /var/lib/weave/networks.json; }

for restore in 'tar -C /var/lib -xf /run/backup.tar' true; do
  scenario "$restore"
  weave 1 stop
  on 1 sh -c "rm -rf /var/lib/weave && $restore"
  launch 1 $(peer_list 2) >/dev/null
  [[ $restore != true ]] || admit 2 1
  wait_for 10 knows_idle_network

  wait_for 10 reaches 1 c1 "$remote"
  wait_for 10 reaches 1 attached "$remote"
  assert_contains "$(attached 1 attached)" 10.77.9.1/16
  d 1 run --rm --network idle lab true
  run 1 new late
  wait_for 10 reaches 2 c2 "$(address 1 new late)"
  d 1 rm -f new >/dev/null
  [[ $restore != true ]] || break

  for host_part in 0.10 15.10; do
    wait_for 30 d 1 start "one-$host_part"
    wait_for 10 reaches 1 "one-$host_part" "10.50.${host_part}1"
  done
  log_contains 1 'the IPAM journal is an older copy'
  for number in 1 2; do wait_for 30 has_no_warning $number address-conflict 'both own'; done
done
for number in 1 2; do clean_host $number; done
launch_down
