#!/usr/bin/env bash
# A NIC that corrupts VXLAN packets, as many do, is detected, and traffic moves to the tunnel.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/underlay.sh"

two_hosts
for host in a b; do
  in_place $host ethtool -K eth0 tso off gso off tx-udp-segmentation off tx-udp_tnl-segmentation off tx-udp_tnl-csum-segmentation off >/dev/null
done
background middle python3 "$LIB/../host/corrupting_nic.py" a b
daemons 'a b' '100.64.0.1 100.64.0.2' WEAVE_TRUSTED_SUBNETS=100.64.0.0/24
expose a 10.40.0.1/16
expose b 10.40.0.2/16
wait_for 20 takes b 'tunnel eth0 corrupts VXLAN packets'
assert_traffic_passes 10.40.0.2
