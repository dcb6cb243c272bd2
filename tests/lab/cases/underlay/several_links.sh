#!/usr/bin/env bash
# VXLAN works, without a warning, where several interfaces lead to the trusted network.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"
. "$LIB/vpn.sh"
. "$LIB/sites.sh"
export WEAVE_TRUSTED_SUBNETS=$UNDERLAY.0/24,10.0.0.0/8

dropped() { on "$1" nft list table ip weave-underlay | grep -o 'packets [0-9]*'; } # N
assert_nothing_dropped() {
  local before
  before=$(dropped 1)$(dropped 2)
  pause 2
  assert_eq "$(dropped 1)$(dropped 2)" "$before" 'packets that our rule has dropped'
}

sites_up 2
for number in 1 2; do
  wire $number wlan0 br0
  on $number ip address add $UNDERLAY.1$number/24 dev wlan0 metric 600
  launch $number $UNDERLAY.1 $UNDERLAY.2 >/dev/null
done
talkers_up
assert_vxlan $UNDERLAY.1 $UNDERLAY.2

scenario 'Wi-Fi takes over from the cable, and hands back'
on 2 sh -ec 'ip link set eth0 down; ip address flush dev eth0'
assert_vxlan $UNDERLAY.1 $UNDERLAY.12
on 2 sh -ec "ip link set eth0 up; ip address add $UNDERLAY.2/24 dev eth0"
assert_vxlan $UNDERLAY.1 $UNDERLAY.2

scenario 'two uplinks share a route that names no source'
for number in 1 2; do
  for link in 1 2; do
    wire $number up$link '' 10.$link.$number.2/24
    router ip address add 10.$link.$number.1/24 dev up$link-$number
  done
  router ip route add 10.255.0.$number nexthop via 10.1.$number.2 nexthop via 10.2.$number.2
  on $number sh -ec "ip address add 10.255.0.$number/32 dev lo
    sysctl -qw net.ipv4.fib_multipath_hash_policy=1
    ip route add 10.0.0.0/8 nexthop via 10.1.$number.1 nexthop via 10.2.$number.1"
done
for number in 1 2; do launch $number 10.255.0.1 10.255.0.2 >/dev/null; done
assert_vxlan '10\.[12]\.1\.2' '10\.[12]\.2\.2'
assert_nothing_dropped

unwire
launch_down
