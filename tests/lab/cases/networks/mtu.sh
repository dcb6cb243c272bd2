#!/usr/bin/env bash
# The container MTU follows the underlay MTU, fits through it, and can be set per network.
. "$(dirname "$0")/../../lib/hosts.sh"
trust_underlay

# Outer Ethernet is not part of an MTU: IP 20, UDP 8, VXLAN 8 and the inner Ethernet header 14.
overhead=50
for underlay in 1400 1500 9000; do
  lab down
  LAB_MTU=$underlay mesh_up 2
  local_network 2 web 10.40
  run 1 c1 web
  run 2 c2 web
  there=$(address 2 c2 web)
  dev=$(interface 1 c1 "$(address 1 c1 web)")
  mtu=$(d 1 exec c1 cat "/sys/class/net/$dev/mtu")
  assert_at_most "$mtu" $((underlay - overhead)) "container's MTU on an underlay of $underlay"
  assert_at_most $((underlay - 150)) "$mtu" "container's MTU on an underlay of $underlay, at least"
  reaches_with_mtu 1 c1 "$there" "$mtu"
  d 2 exec -d c2 iperf3 -s
  wait_for 5 d 1 exec c1 iperf3 -c "$there" -n 1K
  transfer 1 c1 "$there" -n 50M >/dev/null
done

# Users often specify the underlay MTU. It is reduced by the overhead of the tunnel, and other networks are
# unaffected.
local_network 2 large 10.42 --opt com.docker.network.driver.mtu=9000
for number in 1 2; do run $number "l$number" large; done
assert_eq "$(d 1 exec l1 cat "/sys/class/net/$(interface 1 l1 "$(address 1 l1 large)")/mtu")" 8918 'clamped MTU'
reaches_with_mtu 1 l1 "$(address 2 l2 large)" 8918
wait_for 20 uses_transport 1 2 vxlan
stays 5 uses_transport 1 2 vxlan

local_network 2 small 10.41 --opt com.docker.network.driver.mtu=1234
run 1 s1 small
assert_eq "$(d 1 exec s1 cat "/sys/class/net/$(interface 1 s1 "$(address 1 s1 small)")/mtu")" 1234 "MTU of the network's option"

# Below 1280, the kernel would refuse the container's IPv6 address.
local_network 1 dual 10.43 --ipv6 --subnet fd00:43::/64 --opt com.docker.network.driver.mtu=1234
run 1 d1 dual
assert_eq "$(d 1 exec d1 cat "/sys/class/net/$(interface 1 d1 "$(address 1 d1 dual)")/mtu")" 1280 'MTU with IPv6'
