#!/usr/bin/env bash
# One host has jumbo frames and the other does not, and the router between them drops ICMP errors.
# Oversized packets are either fragmented or reported to the sender.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/underlay.sh"

for settings in WEAVE_TRUSTED_SUBNETS=192.0.2.0/24 ''; do
  for host in middle a b; do place $host; done
  cable a eth0 192.0.2.2/25 middle a 192.0.2.1/25
  cable b eth0 192.0.2.130/25 middle b 192.0.2.129/25
  in_place a ip link set eth0 mtu 9001
  in_place middle ip link set dev a mtu 9001
  in_place a ip route add default via 192.0.2.1
  in_place b ip route add default via 192.0.2.129
  in_place middle sysctl -qw net.ipv4.ip_forward=1
  in_place middle nft 'add table ip f; add chain ip f o { type filter hook output priority 0; }; add rule ip f o icmp type destination-unreachable drop'
  daemons 'a b' '192.0.2.2 192.0.2.130' $settings
  expose a 10.40.0.1/16
  mtu=$(in_place a cat /sys/class/net/vethweave/mtu)
  ((mtu > 8900)) || fail "host a has an MTU of $mtu on the network"
  expose b 10.40.0.2/16
  assert_traffic_passes 10.40.0.2
  underlay_down
done
