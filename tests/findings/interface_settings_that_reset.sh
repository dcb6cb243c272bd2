#!/usr/bin/env bash
# Linux 6.18: how long does a per-interface sysctl such as `net.ipv6.conf.eth0.hop_limit` last?
#
# Expected: as long as the interface, like its MTU, group and offloads, except perhaps after a
# rename.
#
# Observed: it survives renaming and a down/up cycle. But if the MTU briefly drops below 1280, all
# IPv6 settings are silently reset; IPv4 settings are kept. Moving to another network namespace
# resets both, although the MTU and group are kept. A container's interface must therefore be
# configured after the move and after its last MTU change.
#
# Requires root and iproute2. Runs in temporary namespaces.
set -euo pipefail

uname -r | grep '^6\.18'
hosts=(finding-a finding-b)
trap 'for host in "${hosts[@]}"; do ip netns delete "$host"; done' EXIT
for host in "${hosts[@]}"; do ip netns add "$host"; done

set_both() { ip netns exec finding-a sysctl -qw "net.ipv6.conf.$1.hop_limit=99" "net.ipv4.conf.$1.arp_ignore=1"; }
expect() { # NAMESPACE INTERFACE HOP-LIMIT ARP-IGNORE WHAT
  local found
  found=$(ip netns exec "$1" sysctl -n "net.ipv6.conf.$2.hop_limit" "net.ipv4.conf.$2.arp_ignore" | xargs)
  echo "$5: IPv6 hop_limit ${found% *}, IPv4 arp_ignore ${found#* }"
  [[ $found == "$3 $4" ]]
}

ip -n finding-a link add eth0 type veth peer name other
set_both eth0
expect finding-a eth0 99 1 'as set'
ip -n finding-a link set eth0 name eth1
expect finding-a eth1 99 1 'after another name'
ip -n finding-a link set eth1 up
ip -n finding-a link set eth1 down
expect finding-a eth1 99 1 'after off and on'
ip -n finding-a link set eth1 mtu 1279
ip -n finding-a link set eth1 mtu 1400 group 7
expect finding-a eth1 64 1 'after an MTU of 1279'
set_both eth1
ip -n finding-a link set eth1 netns finding-b
expect finding-b eth1 64 0 'in another namespace'
ip -n finding-b link show eth1 | grep 'mtu 1400 .* group 7'
