#!/usr/bin/env bash
# Two hosts are upgraded while their private network is down. Their traffic on the other network must
# stay encrypted.
. "$(dirname "$0")/common.sh"
. "$LIB/sites.sh"

set_private_links() { # up|down
  local number
  for number in 1 2; do on $number ip link set eth1 "$1"; done
}

assert_transport() { # TRANSPORT
  wait_for 30 uses_transport 1 2 "$1"
  wait_for 30 uses_transport 2 1 "$1"
  wait_for 20 reaches 1 c1 "$(address 2 c2 weave)"
}

sites_up 2
switch private
for number in 1 2; do wire $number eth1 private 10.0.0.1$number/24; done
for number in 1 2; do
  WEAVE_PASSWORD=secret-password PROGRAM=$OLD quietly launch $number --trusted-subnets 10.0.0.0/24 10.0.0.11 10.0.0.12
done
for number in 1 2; do
  wait_for 15 has_weave_network $number
  run $number c$number weave
done
assert_transport vxlan

scenario 'the upgrade, while the private network is down'
set_private_links down
assert_transport tunnel
for number in 1 2; do upgrade_by_launch $number; done
for number in 1 2; do wait_for 30 has_warning $number path-off-network 'so traffic is encrypted'; done
assert_transport tunnel
stays $STABLE_SECONDS uses_transport 1 2 tunnel

scenario 'the private network returns'
set_private_links up
assert_transport vxlan
assert_contains "$(weave 1 status hosts | grep -F vxlan -i)" 10.0.0.12
