#!/usr/bin/env bash
# The hosts are listed by their addresses on a private network. No plaintext appears on the public
# link, wherever the default routes are, even if a lease on that link repeats the private address.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"
. "$LIB/vpn.sh"
. "$LIB/sites.sh"
export WEAVE_TRUSTED_SUBNETS=10.0.0.0/16

assert_detour() {
  wait_for 30 has_warning 1 path-off-network 'so traffic is encrypted'
  wait_for 20 reaches 1 c1 "$there"
  assert_no_plaintext
}

sites_up 2
switch private 10.0.0.1/16
router sysctl -qw net.ipv4.conf.{all,private}.send_redirects=0
capture_public_links br0
for number in 1 2; do
  wire $number eth1 private 10.0.0.1$number/32
  on $number sh -ec 'ip route add 10.0.0.1 dev eth1; ip route replace default via 10.0.0.1'
done
for number in 1 2; do launch $number 10.0.0.11 10.0.0.12 >/dev/null; done
talkers_up
assert_vxlan 10.0.0.11 10.0.0.12

scenario 'a lease on the public link has the private address, and a route to the other host'
on 2 sysctl -qw net.ipv4.conf.{all,eth0}.rp_filter=0
on 1 sysctl -qw net.ipv4.conf.{all,eth1}.rp_filter=0
on 1 sh -ec "ip address add 10.0.0.11/32 dev eth0; ip route add 10.0.0.12 via $UNDERLAY.254 src 10.0.0.11"
# Any earlier, the router would itself move the private network's packets to the public link.
router ip route add 10.0.0.12 via $UNDERLAY.2
wait_for 30 has_warning 1 path-off-network 'host2 at 10.0.0.12'
kill_and_replace_daemon 1
assert_detour

scenario 'nothing of it remains'
router ip route delete 10.0.0.12
on 1 sh -ec 'ip route delete 10.0.0.12; ip address delete 10.0.0.11/32 dev eth0'
assert_vxlan 10.0.0.11 10.0.0.12

scenario 'the interface gets another name'
on 1 sh -ec 'ip link set eth1 down; ip link set eth1 name ens4 up
  ip route add 10.0.0.1 dev ens4; ip route replace default via 10.0.0.1'
assert_vxlan 10.0.0.11 10.0.0.12
assert_no_plaintext

unwire
launch_down
