#!/usr/bin/env bash
# A swarm follows docs/guides/vpn.md. Like Docker's overlay, Weave Net keeps the traffic between the
# workers off the public link. It also does so when a worker loses its routes into the VPN.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"
. "$LIB/readme.sh"
. "$LIB/vpn.sh"

document=$REPO/docs/guides/vpn.md
readme_nodes='1 2 3' readme_workers='2 3'
typed() { # N COMMAND
  local command=${2/$VPN.2/$VPN.$1}
  [[ $command != *TOKEN* ]] || command=${command/TOKEN/$(d 1 swarm join-token -q worker)}
  on "$1" bash -c "PATH='$BUNDLE/rootfs':\$PATH; $command"
}

connect_workers() { # NETWORK
  local number
  for number in 2 3; do
    d $number create --name "$1" --network "$1" lab >/dev/null
    wait_for 30 d $number start "$1"
  done
  there=$(address 3 "$1" "$1")
  keep_sending_secrets 2 "$1" "$there"
  wait_for 20 reaches 2 "$1" "$there"
}

assert_on_the_vpn() {
  wait_for 30 shows_path 2 3 'direct, VXLAN' $VPN.3
  wait_for 30 shows_path 3 2 'direct, VXLAN' $VPN.2
  wait_for 30 has_sessions_within 2 $VPN
  wait_for 10 reaches 2 web "$there"
  assert_no_plaintext
}

lab_up 3
capture_public_links
for number in 1 2 3; do vpn_up $number; done
readme_follow Swarm
mesh_ready 3

scenario "the control: Docker's overlay"
d 1 network create -d overlay --attachable classic >/dev/null
connect_workers classic
assert_no_plaintext
for number in 2 3; do d $number rm -f classic >/dev/null; done

scenario 'Weave Net'
for number in 2 3; do wait_for 40 plugin_known_to_swarm $number; done
network 1 web --attachable
connect_workers web
assert_on_the_vpn

scenario 'the route between the workers vanishes'
on 2 ip route add throw $VPN.3 table 52
wait_for 30 has_warning 2 path-off-network 'so traffic is encrypted'
wait_for 20 reaches 2 web "$there"
on 2 ip route delete throw $VPN.3 table 52
assert_on_the_vpn

for number in 2 3; do d $number rm -f web >/dev/null; done
for name in web classic; do wait_for 30 d 1 network rm $name; done
launch_down
