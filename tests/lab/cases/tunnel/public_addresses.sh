#!/usr/bin/env bash
# A swarm without a password encrypts between public addresses, unless both hosts trust them.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$(dirname "$0")/../../lib/launch.sh"
PUBLIC=198.51.100

lab_up 2
for number in 1 2; do on $number ip address add $PUBLIC.$number/24 dev eth0; done
d 1 swarm init --advertise-addr $PUBLIC.1 >/dev/null
d 2 swarm join --advertise-addr $PUBLIC.2 --token "$(d 1 swarm join-token -q worker)" $PUBLIC.1:2377 >/dev/null
for number in 1 2; do launch $number >/dev/null; done
mesh_ready 2
for number in 1 2; do run $number c$number weave; done
target=$(address 1 c1 weave)

scenario 'no packet is readable, from the first one on'
assert_eq "$(underlay_shows 2 c2 "$target")" ciphertext 'the capture'
assert_no_warnings 2

scenario 'the trust of one host is not enough'
launch 2 --trusted-subnets $PUBLIC.0/24 >/dev/null
wait_for 10 uses_transport 2 1 'tunnel the other host does not trust'
assert_eq "$(underlay_shows 2 c2 "$target")" ciphertext 'the capture'

scenario 'hosts that both trust the subnet use VXLAN'
launch 1 --trusted-subnets $PUBLIC.0/24 >/dev/null
wait_for 15 uses_transport 2 1 vxlan
assert_eq "$(underlay_shows 2 c2 "$target")" plaintext 'the capture'
launch_down
