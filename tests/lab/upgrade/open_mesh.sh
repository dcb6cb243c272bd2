#!/usr/bin/env bash
# Upgrades three hosts of a version that admitted any host. They name only the first, and need no new
# pairing. Each is cut off until the others have been upgraded, and launch says so.
. "$(dirname "$0")/common.sh"

identities() { for number in 1 2 3; do value $number '{{.mesh.id}} {{.ipam.ring}}' && address $number c$number weave; done; }
all_reach() { for number in 1 2 3; do wait_for 30 reaches $number c$number "${there[$(next_host $number)]}"; done; }

lab_up 3
PROGRAM=$OLD quietly launch 1
for number in 2 3; do PROGRAM=$OLD quietly launch $number $UNDERLAY.1; done
mesh_ready 3
for number in 1 2 3; do
  run $number c$number weave
  there[number]=$(address $number c$number weave)
done
all_reach
before=$(identities)

scenario 'launch stops, because the hosts must be upgraded together'
assert_stops 2 host-cut-off:version
assert_runs_its_program 2

scenario 'a failed upgrade returns to the previous mesh'
assert_exit 1 /proc/weave.sock launch 2 --force -H unix:///proc/weave.sock
assert_runs_its_program 2
mesh_ready 3

scenario 'the upgraded hosts agree on a key'
for number in 2 3 1; do upgrade_by_launch $number; done
mesh_ready 3
all_reach
assert_eq "$(identities)" "$before" 'identities and addresses'
for number in 2 3; do wait_for 10 prints "$(weave 1 password)" weave $number password; done
assert_eq "$(underlay_shows 2 c2 "${there[3]}")" ciphertext 'the capture'
# The existing containers have VXLAN's MTU, which exceeds the tunnel's.
d 3 exec -d c3 iperf3 -s
wait_for 5 d 2 exec c2 iperf3 -c "${there[3]}" -n 1K
transfer 2 c2 "${there[3]}" -n 5M >/dev/null
transfer 2 c2 "${there[3]}" -R -n 5M >/dev/null
assert_no_outage

scenario 'a trusted subnet brings VXLAN back'
for number in 1 2 3; do quietly launch $number --trusted-subnets $UNDERLAY.0/24; done
wait_for 30 uses_transport 2 3 vxlan
all_reach
