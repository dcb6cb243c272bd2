#!/usr/bin/env bash
# A host rejoins by itself after it was reverted to a snapshot of its disk, and after it was rebuilt
# and has divided the range alone.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/addresses.sh"
. "$LIB/launch.sh"

PASSWORD=(--password correct-horse-battery-staple)
share_a_ring() { has_ring 1 && [[ $(ring 1) == "$(ring 2)" ]]; }

lab_up 2
launch 1 "${PASSWORD[@]}" >/dev/null
wait_for 10 weave 1 prime
launch 2 "${PASSWORD[@]}" "$UNDERLAY.1" >/dev/null
mesh_ready 2
ipam_network 2 web --subnet 10.90.0.0/24
wait_for 10 run_anew 2 db weave --ip 10.32.0.1

scenario 'a snapshot'
disk=$(disk_of 1)
lab poweroff 1
cp -a "$disk/weave" "$WORK/snapshot"
lab poweron 1
mesh_ready 2
wait_for 10 run_anew 2 early web --ip 10.90.0.1
lab poweroff 1
rm -rf "${disk:?}/weave"
cp -a "$WORK/snapshot" "$disk/weave"
lab poweron 1
mesh_ready 2

wait_for 10 log_contains 1 'lost or is outdated; rejoining'
wait_for 20 run_anew 2 late web --ip 10.90.0.2
wait_for 10 d 1 run --rm --network web lab true
assert_refused 'already used by' d 1 run --rm --network web --ip 10.90.0.1 lab true
for number in 1 2; do wait_for 10 no_conflicts $number; done

scenario 'a rebuilt host'
lab cut 1
d 1 network rm web >/dev/null
on 1 "$WEAVE" reset --yes --force >/dev/null
launch 1 "${PASSWORD[@]}" >/dev/null
wait_for 15 has_weave_network 1
run 1 app weave
assert_ne "$(address 1 app weave)" 10.32.0.1 'the first address of a host that is alone'
assert_ne "$(ring 1)" "$(ring 2)" 'the two rings'

lab heal 1
wait_for 60 share_a_ring
for number in 1 2; do wait_for 10 d $number run --rm --network weave lab true; done
wait_for 10 reaches 1 app 10.32.0.1
assert_omits 'divided separately' ipam 2 '.ipam.conflicts[]'

scenario 'of two containers with one address, the older keeps its traffic'
for number in 1 2; do network $number manual --subnet 10.91.0.0/24; done
run 1 client manual --ip 10.91.0.20 --cap-add NET_ADMIN
lab cut 1
run 2 older manual --ip 10.91.0.11
run 1 newer manual --ip 10.91.0.11
lab heal 1
wait_for 60 eval 'warnings_with 1 address-conflict | matches "which keeps it"'
mac_of() { d "$1" exec "$2" cat /sys/class/net/eth0/address; } # N CONTAINER
resolves_to() { # MAC
  d 1 exec client sh -c 'arp -d 10.91.0.11; ping -c 1 -W 1 10.91.0.11; cat /proc/net/arp' 2>&1 | matches "$1"
}
wait_for 20 resolves_to "$(mac_of 2 older)"
for _ in 1 2 3; do resolves_to "$(mac_of 2 older)"; done

d 2 rm -f older >/dev/null
wait_for 20 resolves_to "$(mac_of 1 newer)"
for number in 1 2; do d $number rm -f $(d $number ps -aq) >/dev/null; done
d 1 network rm manual >/dev/null
d 2 network rm manual web >/dev/null
launch_down
