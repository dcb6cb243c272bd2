#!/usr/bin/env bash
# A dual-stack gateway turns on IPv6 forwarding. That serves the guests of other programs too, but no
# other machine until the administrator asks for it, and ends with its last user.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/publish.sh"

mesh_up 1
network 1 six --ipv6 --subnet 10.6.0.0/16 --subnet fd00:6::/64
outside_up
publish() { d 1 run -d --name web --network six --restart always --label "$PUBLISH=81" lab >/dev/null; }
unpublish() { d 1 rm -f web >/dev/null; wait_for 15 has_no_gateway 1; }
forwards() { prints "$1" on 1 sysctl -n net.ipv6.conf.all.forwarding; } # 0|1
has_table() { on 1 nft list tables | matches weave-forwarding; }
has_no_table() { omits weave-forwarding on 1 nft list tables; }

# Adds a machine at fdN::2, whose link is the host's interface NAME of this type.
add_machine() { # NAME N bridge|veth
  on 1 sh -ec 'ip netns add $0
    if [ $2 = bridge ]; then
      ip link add $0 up type bridge
      ip link add $0-port up master $0 type veth peer name eth0 netns $0
    else
      ip link add $0 up type veth peer name eth0 netns $0
    fi
    ip address add fd$1::1/64 dev $0 nodad
    ip -n $0 link set eth0 up; ip -n $0 address add fd$1::2/64 dev eth0 nodad; ip -n $0 route add ::/0 via fd$1::1' "$@"
  router ip route replace "fd$2::/64" via fd77::1
}
remove_machine() { on 1 sh -ec 'ip link delete $0; ip netns delete $0' "$1"; } # NAME
is_routed() { on 1 ip netns exec "$1" ping -c 1 -W 1 $CLIENT6; } # NAME

scenario 'it is on from the first gateway, and after a reboot'
forwards 0
publish
wait_for 10 forwards 1
lab reboot 1
on 1 sh -ec 'ip address add fd77::1/64 dev eth0 nodad; ip route add ::/0 via fd77::254'
wait_for 30 d 1 exec web true
serve web 81 inside 1 web
assert_response "web $CLIENT6" outside 'tcp fd77::1 81'
wait_for 10 has_table
forwards 1

scenario 'guests have IPv6, and keep it without gateways'
add_machine guest 42 bridge
wait_for 5 is_routed guest
unpublish
recovers 5 is_routed guest
remove_machine guest
wait_for 10 forwards 0
wait_for 5 has_no_table

scenario 'other machines are not routed until the administrator asks for it'
publish
wait_for 10 forwards 1
add_machine lan 43 veth
is_reported() { ! is_routed lan && has_warning 1 forwarding-blocked 'drops IPv6 packets from lan'; }
wait_for 10 is_reported
on 1 sysctl -qw net.ipv6.conf.all.forwarding=1
wait_for 10 is_routed lan
wait_for 5 has_no_warning 1 forwarding-blocked 'drops IPv6'
unpublish
stays $STABLE_SECONDS forwards 1
remove_machine lan
