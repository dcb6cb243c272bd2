#!/usr/bin/env bash
# Traffic stays encrypted when paired hosts form a swarm without a password, unless both trust their subnet.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"

assert_capture() { assert_eq "$(underlay_shows 2 "$1" "$(address 1 "$1" "$1")")" "$2" "the capture of $1"; } # NETWORK KIND

launch_up 2
for number in 1 2; do run $number weave weave; done
assert_capture weave ciphertext

scenario 'the hosts form a swarm'
swarm_make 2
for number in 1 2; do wait_for 30 has_scope $number global; done
mesh_ready 2
wait_for 40 plugin_known_to_swarm 2
network 1 open --attachable
network 1 closed --attachable -o encrypted
for name in open closed; do
  for number in 1 2; do wait_for 30 run_anew $number $name $name; done
done
for name in weave open; do assert_capture $name ciphertext; done

scenario 'the trust of one host is not enough'
launch 2 --trusted-subnets $UNDERLAY.0/24 >/dev/null
wait_for 10 uses_transport 2 1 'tunnel the other host does not trust'
assert_capture open ciphertext

scenario 'hosts that both trust the subnet use VXLAN, except on an encrypted network'
launch 1 --trusted-subnets $UNDERLAY.0/24 >/dev/null
wait_for 15 uses_transport 2 1 vxlan
wait_for 15 uses_transport 1 2 vxlan
assert_capture open plaintext
assert_capture closed ciphertext

for number in 1 2; do d $number rm -f open closed >/dev/null; done
for name in open closed; do wait_for 30 d 1 network rm $name; done
launch_down
