#!/usr/bin/env bash
# Two hosts reach a third at nothing but a forwarded TCP port. Traffic passes between all three.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/underlay.sh"

two_hosts
place c
cable c eth0 100.64.0.3/24 middle c
bridged a b c
in_place middle nft 'add table bridge t; add chain bridge t f { type filter hook forward priority 0; }
  add rule bridge t f tcp dport 443 accept; add rule bridge t f tcp sport 443 accept; add rule bridge t f ether type ip drop'
in_place c nft 'add table ip t; add chain ip t p { type nat hook prerouting priority -100; }
  add rule ip t p tcp dport 443 redirect to :6783'

daemons c '' WEAVE_PASSWORD=a-long-enough-password
daemons 'a b' 100.64.0.3:443 WEAVE_PASSWORD=a-long-enough-password
expose a 10.40.0.1/16
expose b 10.40.0.2/16

scenario 'a host without the network relays between its two connections'
wait_for 40 takes b 'tunnel traffic is relayed'
assert_traffic_passes 10.40.0.2

scenario 'the host behind the port is reached too'
expose c 10.40.0.3/16
wait_for 30 pings -s 8000 10.40.0.3
