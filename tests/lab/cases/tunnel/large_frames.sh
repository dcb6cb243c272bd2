#!/usr/bin/env bash
# Bulk data arrives intact wherever large frames can go, and only containers that gain from them send
# them. On older kernels, the same transfers use ordinary frames.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/checksums.sh"

packets_per_frame() { # N CONTAINER
  d "$1" exec "$2" /usr/bin/ip -d link show eth0 | grep -oP 'gso_max_segs \K[0-9]+'
}
large=44
[[ $(printf '6.12\n%s\n' "$(uname -r)" | sort -V | head -n 1) != 6.12 ]] || large=176

# Succeeds if a transfer from `plain` brings a frame of more than 64 KiB to `server`.
large_frame_arrives() {
  local capture
  on 2 timeout 20 nsenter -t "$(d 2 inspect -f '{{.State.Pid}}' server)" -n \
    tcpdump -ni eth0 -s 100 -c 1 greater 70000 >/dev/null 2>&1 &
  capture=$!
  for _ in 1 2 3; do assert_intact 1 plain 2 server "$server"; done
  wait $capture
}

swarm_up 3 WEAVE_PASSWORD=correct-horse
network 1 web --attachable --ipam-driver "$PLUGIN" --subnet 10.40.0.0/24 --ipv6 --subnet fd00:40::/64
run 1 plain web
run 2 server web
server=$(address 2 server web)
wait_for 20 reaches 1 plain "$server"

scenario 'IPv4 and IPv6'
assert_eq "$(packets_per_frame 1 plain)" $large 'the packets in a frame'
assert_intact 1 plain 2 server "$server"
assert_intact 2 server 1 plain "$(address 1 plain web)"
assert_intact 1 plain 2 server "[$(d 2 inspect -f '{{.NetworkSettings.Networks.web.GlobalIPv6Address}}' server)]"
((large == 44)) || wait_for 120 large_frame_arrives

scenario 'policy, on the same host and on another'
for number in 1 2; do
  run $number protected web --label works.weave.allow=plain:7002
  assert_intact 1 plain $number protected "$(address $number protected web)"
  assert_intact $number protected 2 server "$server"
  d $number rm -f protected >/dev/null
done

scenario 'a virtual IP'
d 1 service create -q --name sink --network web --constraint node.hostname==host2 --stop-grace-period 0s --no-resolve-image lab >/dev/null
assert_intact 1 plain 2 "$(d 2 ps -q -f name=sink)" sink
d 1 service rm sink >/dev/null

scenario 'a gateway, and a port that another host has published'
run 2 published web --label works.weave.publish=7002
assert_eq "$(packets_per_frame 2 published)" 44 'the packets in a frame behind a gateway'
assert_intact 1 plain 2 published "$(address 2 published web)"
assert_intact 1 plain 2 published $UNDERLAY.2
d 2 rm -f published >/dev/null

scenario 'a container that routes'
d 2 network create --subnet 172.30.0.0/24 behind >/dev/null
run 2 far behind --ip 172.30.0.9 --cap-add NET_ADMIN
run 2 router web --cap-add NET_ADMIN --sysctl net.ipv4.ip_forward=1
d 2 network connect --ip 172.30.0.8 behind router
assert_eq "$(packets_per_frame 2 router)" 44 'the packets in a frame of a privileged container'
d 2 exec far /usr/bin/ip route add 10.40.0.0/24 via 172.30.0.8
on 1 nsenter -t "$(d 1 inspect -f '{{.State.Pid}}' plain)" -n ip route add 172.30.0.0/24 via "$(address 2 router web)"
assert_intact 1 plain 2 far 172.30.0.9
d 2 rm -f far router >/dev/null
d 2 network rm behind >/dev/null

scenario 'a relay'
on 1 nft "add table inet block; add chain inet block in { type filter hook input priority -300; }"
on 1 nft "add rule inet block in ip saddr $UNDERLAY.2 udp dport 6783 drop"
for way in '1 2' '2 1'; do wait_for 40 uses_transport $way 'tunnel traffic is relayed via'; done
assert_intact 1 plain 2 server "$server"
on 1 nft delete table inet block

scenario 'the containers outlive their daemons, which then use VXLAN'
for number in 1 2; do
  d $number plugin disable -f "$PLUGIN" >/dev/null
  d $number plugin set "$PLUGIN" WEAVE_TRUSTED_SUBNETS=$UNDERLAY.0/24
  d $number plugin enable "$PLUGIN" >/dev/null
done
for way in '1 2' '2 1'; do wait_for 40 uses_transport $way vxlan; done
assert_intact 1 plain 2 server "$server"
run 1 later web
assert_eq "$(packets_per_frame 1 later)" 44 'the packets in a frame with VXLAN'
