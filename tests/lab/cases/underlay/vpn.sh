#!/usr/bin/env bash
# Standalone hosts follow docs/guides/vpn.md. No plaintext appears on the public link, whatever
# happens to the VPN, and traffic returns to it.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"
. "$LIB/listing.sh"
. "$LIB/readme.sh"
. "$LIB/vpn.sh"
. "$LIB/sites.sh"

document=$REPO/docs/guides/vpn.md
typed() { on "$1" bash -c "PATH='$BUNDLE/rootfs':\$PATH; $2"; } # N COMMAND

assert_on_the_vpn() {
  local number
  for number in 1 2; do
    wait_for 30 shows_path $number $((3 - number)) 'direct, VXLAN' $VPN.$((3 - number))
    wait_for 30 has_sessions_within $number $VPN
    wait_for 10 has_no_warning $number any 'preferred network'
  done
  wait_for 10 reaches 1 c1 "$there"
  assert_no_plaintext
}
guide_shows() { readme_follow 'Check the result' | matches -E "^host2 .* $1 "; } # ADDRESS

lab_up 2
capture_public_links
for number in 1 2; do vpn_up $number; done
readme_follow 'Standalone hosts'
talkers_up
assert_on_the_vpn
wait_for 10 guide_shows $VPN.2
assert_listing weave-underlay on 1

scenario 'the default route takes over from the VPN'
vpn_down 2
for number in 1 2; do
  wait_for 30 shows_path $number $((3 - number)) 'direct, encrypted' $UNDERLAY.$((3 - number))
  wait_for 10 has_warning $number path-off-network 'so traffic is encrypted'
done
wait_for 10 reaches 1 c1 "$there"
assert_no_plaintext

scenario 'the daemon starts before the VPN'
kill_and_replace_daemon 2
wait_for 30 has_warning 2 path-off-network 'so traffic is encrypted'
vpn_up 2
assert_on_the_vpn

scenario 'the kernel rejects the rules that keep VXLAN on the VPN'
allows_vxlan() { on 1 nft list set ip weave-vxlan peers | matches -F $VPN.2; }
on 1 sh -c '{ echo "delete table ip weave-underlay; add table ip weave-underlay { flags owner; }"
  until [ -e /run/release ]; do sleep 0.2; done; } | nft -i' >/dev/null &
wait_for 10 has_warning 1 firewall-failed 'failed to restore firewall rules'
kill_and_replace_daemon 1
wait_for 30 has_sessions_within 1 $VPN
wait_for 30 reaches 1 c1 "$there"
if allows_vxlan; then fail 'VXLAN is allowed without its rules'; fi
on 1 touch /run/release
assert_on_the_vpn

scenario 'only one host has --host'
launch 2 --host $VPN.2 $VPN.1 $VPN.2 >/dev/null
assert_on_the_vpn
vpn_down 2
wait_for 30 has_warning 2 path-down 'so traffic has stopped'
assert_no_plaintext

launch_down
