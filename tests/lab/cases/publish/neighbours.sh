#!/usr/bin/env bash
# Published ports beside other network software on the host: managers of guests and of interfaces,
# routing rules and a VPN.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/publish.sh"
. "$LIB/firewalls.sh"

lab_up 1
lab dockerd 1 restart --userland-proxy=false
launch 1 >/dev/null 2>&1
backend 1 admin weave --label "$PUBLISH=8080:80" --label works.weave.allow=169.254.64.1:80
backend 1 guests weave --label "$PUBLISH=8081:80" --label works.weave.allow=10.88.0.0/24:80
backend 1 web weave --label "$PUBLISH=80"
assert_response 'admin 169.254.64.1' on 1 'tcp 127.0.0.1 8080'

scenario 'network managers ignore the names of our interfaces, and `weave ps` lists only containers'
weave 1 expose net:default >/dev/null
assert_empty on 1 sh -c "ip -o link show type veth | sed '/: eth0@/d; /: veth/d'"
assert_omits '^gw-' weave 1 ps

scenario 'masqueraded guests and VPN clients keep their address, and are no loopback clients'
on 1 sh -ec 'ip netns add guest; ip link add podman0 up type veth peer name eth0 netns guest
  ip address add 10.88.0.1/24 dev podman0
  ip -n guest address add 10.88.0.2/24 dev eth0; ip -n guest link set eth0 up; ip -n guest route add default via 10.88.0.1
  iptables -t nat -A POSTROUTING -s 10.88.0.0/16 ! -d 10.88.0.0/16 -j MASQUERADE'
assert_response 'web 10.88.0.2' on 1 ip netns exec guest 'tcp 10.88.0.1 80'
assert_no_response on 1 ip netns exec guest 'tcp 10.88.0.1 8080'
assert_response 'guests 10.88.0.2' on 1 ip netns exec guest 'tcp 10.88.0.1 8081'

scenario '`weave expose` does not masquerade another link in its subnet'
on 1 sh -ec 'ip address add 10.42.0.1/24 dev podman0; ip -n guest address add 10.42.0.2/24 dev eth0
  iptables -A FORWARD -i podman0 -j ACCEPT; iptables -A FORWARD -o podman0 -j ACCEPT
  iptables -t nat -A PREROUTING -p tcp --dport 8082 -j DNAT --to 10.42.0.2:80'
serve pod 80 on 1 ip netns exec guest
assert_response "pod $UNDERLAY.254" router "tcp $UNDERLAY.1 8082"
on 1 ip address del 10.42.0.1/24 dev podman0

scenario 'neither is a local user who chooses a loopback source, or who addresses a frontend'
on 1 ip route replace local $UNDERLAY.1 dev eth0 src 127.0.0.1 table local
assert_response 'web 169.254.96.254' on 1 "tcp $UNDERLAY.1 80"
on 1 ip route replace local $UNDERLAY.1 dev eth0 src $UNDERLAY.1 table local
frontend=$(on 1 ip route | awk '/^169.254.97/ {last = $1} END {print last}')
assert_no_response on 1 "tcp $frontend 80"

scenario "another link in the gateways' range keeps working, and is reported"
on 1 sh -ec 'ip address add 169.254.100.1/30 dev podman0; ip -n guest address add 169.254.100.2/30 dev eth0'
wait_for 10 has_warning 1 gateway-overlap 'the address 169.254.100.1/30 of podman0 is in 169.254.64.0/18'
on 1 ip netns exec guest ping -c 1 -w 20 169.254.100.1 >/dev/null
on 1 sh -ec 'ip link delete podman0; ip netns delete guest'
wait_for 10 has_no_warning 1 gateway-overlap 'of podman0'

scenario "a container's packet from a frontend's address does not reach conntrack"
run 1 client bridge
on 1 sysctl -qw net.ipv4.conf.all.rp_filter=2
inside 1 client ip address add "$frontend/32" dev eth0
inside 1 client ping -c 1 -W 0.2 -I "$frontend" $UNDERLAY.254 >/dev/null || true
has_dropped() { on 1 nft list chain ip weave-publish sources | matches 'packets [1-9]'; }
wait_for 5 has_dropped
inside 1 client ip address del "$frontend/32" dev eth0

scenario "a routing rule for the host's address"
backend 1 classic bridge -p 81:80
on 1 sh -ec "ip route add default via $UNDERLAY.254 table 100; ip rule add from $UNDERLAY.1 lookup 100"
assert_response 'classic *' inside 1 client "tcp $UNDERLAY.1 81"
assert_response 'web *' inside 1 client "tcp $UNDERLAY.1 80"
on 1 ip rule del from $UNDERLAY.1 lookup 100

scenario 'a VPN routes everything but the LAN to its exit node'
on 1 sh -ec "ip tuntap add vpn0 mode tun; ip link set vpn0 up; iptables -I FORWARD -o vpn0 -j ACCEPT
  ip route add default dev vpn0 table 52; ip rule add priority 5270 lookup 52
  ip rule add priority 5000 to $UNDERLAY.0/24 lookup main"
wait_for 15 has_warning 1 forwarding-blocked 'does not forward packets for 169.254.64.0/18'
on 1 sh -ec "$(documented guides/publish.md 'Other software on the host' 'ip rule')"
assert_response 'web *' router "tcp $UNDERLAY.1 80"
wait_for 10 has_no_warning 1 forwarding-blocked 'does not forward'
wait_for 30 has_warning 1 route-overlap 'routes the exposed subnet 10.32.0.0/12 to vpn0'
weave 1 hide >/dev/null

launch_down
