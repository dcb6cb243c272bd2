#!/usr/bin/env bash
# The tunnel tracks the path MTU under load. Transfers do not stall, large datagrams arrive, and
# senders of oversized packets get an ICMP error.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/path_mtu.sh"

path_setup
wait_for 10 fits 1500
transfers 'underlay 1500'
for number in 1 2; do
  on $number nft "add table inet deaf; add chain inet deaf in { type filter hook input priority -300; }"
done
for underlay in 1400 1280; do
  change_during_transfer "the underlay became $underlay" lab mtu $underlay
  wait_for 15 fits $underlay
  transfers "underlay $underlay"
  assert_mtu_reported 1 2
  assert_mtu_reported 2 1
  # From the second change on, ICMP is dropped on the underlay.
  for number in 1 2; do on $number nft "add rule inet deaf in iif eth0 meta l4proto { icmp, ipv6-icmp } drop"; done
done
change_during_transfer 'the underlay became 9000' lab mtu 9000
# Larger sizes are probed once a minute.
wait_for 75 fits 9000
transfers 'underlay 9000'
