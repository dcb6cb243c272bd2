#!/usr/bin/env bash
# A router between two hosts with MTU 9000 lowers its own MTU, with and without ICMP errors. The
# tunnel adapts in both cases, and no transfer stalls.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/path_mtu.sh"

# A container's MTU is fixed when it starts, so it will far exceed the later path MTU.
export LAB_MTU=9000
lab_up 2
switch() { ip netns exec "weave-lab-$LAB" "$@"; }
switch sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.all.send_redirects=0 net.ipv4.conf.br0.send_redirects=0
for number in 1 2; do on $number ip route add $UNDERLAY.$((3 - number))/32 via $UNDERLAY.254; done
# Count the router's ICMP errors to confirm that the test exercises them.
switch nft "add table ip icmp_errors; add counter ip icmp_errors large; add chain ip icmp_errors out { type filter hook output priority 0; }"
switch nft "add rule ip icmp_errors out icmp type destination-unreachable icmp code 4 counter name large"
icmp_errors() { switch nft -j list counter ip icmp_errors large | jq '.nftables[] | .counter? // empty | .packets'; }
plugin_up 2 WEAVE_PASSWORD=correct-horse
path_network
wait_for 10 fits 9000
transfers 'underlay 9000'
assert_mtu_reported 1 2

carries() { switch ip link set br0 mtu "$1"; }
change_during_transfer 'the router MTU changed to 1500' carries 1500
wait_for 15 fits 1500
(($(icmp_errors) > 0)) || fail "the router sent no ICMP errors"
transfers 'router MTU 1500'
assert_mtu_reported 1 2

switch nft "add rule ip icmp_errors out icmp type destination-unreachable drop"
change_during_transfer 'the router MTU changed to 1280 without ICMP' carries 1280
wait_for 15 fits 1280
transfers 'router MTU 1280 without ICMP'
assert_mtu_reported 1 2
assert_mtu_reported 2 1
