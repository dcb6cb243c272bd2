#!/usr/bin/env bash
# With a password, hosts use VXLAN if both trust the subnet. With one-sided trust, traffic is
# encrypted and VXLAN is rejected.
. "$(dirname "$0")/../../lib/hosts.sh"

lab_up 3
for number in 1 2; do
  lab plugin $number install "WEAVE_PEERS=$(peer_list 3)" WEAVE_PASSWORD=secret-password WEAVE_TRUSTED_SUBNETS=$UNDERLAY.0/24
done
lab plugin 3 install "WEAVE_PEERS=$(peer_list 3)" WEAVE_PASSWORD=secret-password
mesh_ready 3
local_network 3 web 10.40
for number in 1 2 3; do run $number c$number web; done
wait_for 10 uses_transport 1 2 'vxlan both hosts trust the subnet'
wait_for 10 uses_transport 2 1 'vxlan both hosts trust the subnet'
wait_for 10 uses_transport 1 3 'tunnel the other host does not trust the subnet'
wait_for 10 uses_transport 3 1 'tunnel only the other host trusts the subnet'
for number in 1 2 3; do there[number]=$(address $number c$number web); done
wait_for 5 reaches 1 c1 "${there[2]}"
all_reach_all 1:c1:"${there[1]}" 2:c2:"${there[2]}" 3:c3:"${there[3]}"

# VXLAN keeps working while a daemon restarts and has no tunnel keys yet.
ping_start 1 c1 "${there[2]}" "$WORK/ping"
kill_daemon 2
wait_for 30 uses_transport 2 1 'vxlan both hosts trust the subnet'
assert_nothing_lost 1 "$WORK/ping" "during a daemon crash"

# VXLAN from the untrusted host is dropped before it reaches the device.
dropped() { on 1 nft -j list chain ip weave-vxlan input | jq '[.. | .counter? // empty | .packets] | add'; }
before=$(dropped)
on 3 sh -c "echo x | socat -u - UDP-SENDTO:$UNDERLAY.1:6784"
counted() { (($(dropped) > before)); }
wait_for 5 counted

# The filter is restored after another program flushes the firewall.
on 1 nft flush ruleset
is_filtered() { on 1 nft list table ip weave-vxlan | matches "$UNDERLAY.2" && on 1 nft list table ip6 weave-vxlan; }
wait_for 10 is_filtered
assert_no_vxlan_device 3
