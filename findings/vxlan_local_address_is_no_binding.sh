#!/usr/bin/env bash
# Linux 6.18 and iproute2 6.1: what does a VXLAN device's `local ADDRESS` mean on a host with two
# addresses?
#
# Expected: the same as binding a UDP socket. The device receives only frames sent to that address,
# and a second device with the same VNI can serve the other address.
#
# Observed: it only sets the source address. The socket listens on all addresses, so frames sent to
# the other address also arrive, and replies come from `local`. A second device with the same VNI
# and port is therefore rejected ("A VXLAN device with the specified VNI already exists"); one with
# a different port is accepted.
#
# Requires root, iproute2 and ping. Runs in temporary namespaces.
set -euo pipefail

uname -r | grep '^6\.18'
ip -V | grep 'iproute2-6\.1\.'
hosts=(finding-a finding-b)
trap 'for host in "${hosts[@]}"; do ip netns delete "$host"; done' EXIT
for host in "${hosts[@]}"; do ip netns add "$host"; done

ip -n finding-a link add eth0 type veth peer name eth0 netns finding-b
ip -n finding-a address add 10.40.0.1/24 dev eth0
for address in 10.40.0.2 10.40.0.3; do ip -n finding-b address add $address/24 dev eth0; done
ip -n finding-a link add inner type vxlan id 5 dstport 4789 local 10.40.0.1 remote 10.40.0.3
ip -n finding-b link add inner type vxlan id 5 dstport 4789 local 10.40.0.2 remote 10.40.0.1
for number in 1 2; do
  host=${hosts[number - 1]}
  ip -n "$host" address add 10.41.0.$number/24 dev inner
  ip -n "$host" link set eth0 up
  ip -n "$host" link set inner up
done

echo '-- frames to 10.40.0.3, while the device there has 10.40.0.2'
ip netns exec finding-a ping -c 5 -i 0.2 -W 1 10.41.0.2 | grep ' received'

second() { ip -n finding-b link add second type vxlan id 5 dstport "$1" local 10.40.0.3 remote 10.40.0.1 2>&1; }
echo '-- a second device for the same VNI with 10.40.0.3'
if second 4789; then exit 1; fi
echo '-- the same on another port'
second 4790
echo made
