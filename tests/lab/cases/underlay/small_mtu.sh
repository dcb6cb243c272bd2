#!/usr/bin/env bash
# A 1280-byte underlay, such as Tailscale, can carry IPv6 networks, which need an inner MTU of 1280.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/underlay.sh"

for settings in WEAVE_TRUSTED_SUBNETS=100.64.0.0/24 ''; do
  two_hosts
  for host in a b; do
    in_place $host ip link set eth0 mtu 1280
    in_place middle ip link set dev $host mtu 1280
  done
  bridged a b
  daemons 'a b' '100.64.0.1 100.64.0.2' $settings
  expose a fd00:40::1/64
  expose b fd00:40::2/64
  assert_traffic_passes fd00:40::2
  underlay_down
done
