#!/usr/bin/env bash
# `weave expose` and `weave hide`: idempotency, masquerading on and off, and restarts.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$(dirname "$0")/../../lib/launch.sh"
trust_underlay

# A server that responds with the client's address.
answer='socat -t 10 TCP-LISTEN:80,fork,reuseaddr SYSTEM:"echo \$SOCAT_PEERADDR"'

launch_up 2
d 2 run -d --name c2 --network none lab sh -c "$answer" >/dev/null
plain 2 c3
two=$(weave 2 attach net:10.41.0.0/16 c2) other=$(weave 2 attach net:10.42.0.0/16 c3)
host=$(weave 1 expose net:10.41.0.0/16)
assert_eq "$(weave 1 expose net:10.41.0.0/16)" "$host" 'the address exposed again'
wait_for 5 on 1 ping -c 1 -W 5 "$two"
wait_for 5 reaches 2 c2 "$host"
assert_contains "$(on 1 ip -o -4 addr show vethweave)" "$host/16"
assert_contains "$(weave 1 ps weave:expose)" "$host/16"
assert_contains "$(on 1 ip -details link show vethweave)" 'gso_max_segs 65535'

scenario "the host ignores a container's router advertisement"
# The ping follows it on the same path.
on 2 nsenter -t "$(container_pid 2 c2)" -n python3 - "$(interface 2 c2 "${two%/*}")" <<'PY'
import socket, struct, sys
everybody, router = socket.inet_pton(socket.AF_INET6, "ff02::1"), socket.inet_pton(socket.AF_INET6, "fe80::bad")
def advertisement(checksum):
    prefix = struct.pack("!BBBBIII16s", 3, 4, 64, 0xc0, 1800, 1800, 0, socket.inet_pton(socket.AF_INET6, "2001:db8:bad::"))
    return struct.pack("!BBHBBHII", 134, 0, checksum, 64, 0, 1800, 0, 0) + prefix
message = advertisement(0)
total = sum(struct.unpack("!%dH" % (20 + len(message) // 2), router + everybody + struct.pack("!II", len(message), 58) + message))
total = (total & 0xffff) + (total >> 16)
message = advertisement(0xffff ^ ((total & 0xffff) + (total >> 16)))
link = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
link.bind((sys.argv[1], 0))
link.send(b"\x33\x33\0\0\0\1" + link.getsockname()[4] + b"\x86\xdd" +
          struct.pack("!IHBB", 6 << 28, len(message), 58, 255) + router + everybody + message)
PY
wait_for 5 on 1 ping -c 1 -W 5 "$two"
advertised_routes() { on 1 ip -6 route show dev vethweave | sed /^fe80/d; }
assert_empty advertised_routes

scenario 'external changes to the interface and the firewall are reverted'
translates() { on 1 nft list table ip weave-expose; }
for taken in 'ip addr flush dev vethweave' 'ip link del vethweave' 'nft delete table ip weave-expose'; do
  on 1 $taken
  wait_for 10 on 1 ping -c 1 -W 1 "$two"
  wait_for 10 translates
done
log_contains 1 'restored `weave expose` configuration'
# Running the command again also repairs the interface.
on 1 ip link set vethweave down
assert_eq "$(weave 1 expose net:10.41.0.0/16)" "$host" 'the address exposed again'
wait_for 5 on 1 ping -c 1 -W 5 "$two"

scenario 'the host cannot reach containers in other subnets'
assert_refused ' 0 received' on 1 ping -c 1 -W 1 "$other"
reaches_not 2 c3 "$host"

scenario 'traffic routed from another host'
# Docker's firewall needs explicit forwarding rules, and replies depend on masquerading.
on 1 iptables -I DOCKER-USER -o vethweave -j ACCEPT
on 1 iptables -I DOCKER-USER -i vethweave -j ACCEPT
on 2 ip route add 10.41.0.0/16 via $UNDERLAY.1
far() { on 2 socat -t 10 - "TCP:$two:80,connect-timeout=3" </dev/null; }
sees_host() { [[ $(far) == "$host" ]]; }
wait_for 5 sees_host
weave 1 expose --without-masquerade net:10.41.0.0/16
assert_omits weave-expose on 1 nft list tables
assert_refused 'timed out' far
weave 1 expose net:10.41.0.0/16
wait_for 5 sees_host

scenario 'the exposed address survives a daemon restart and a reboot'
restart_plugin 1
wait_for 15 has_connections 1 1
wait_for 5 sees_host
lab reboot 1
wait_for 60 has_connections 1 1
exposed() { on 1 ping -c 1 -W 10 "$two" && [[ $(on 1 ip -o -4 addr show vethweave) == *"$host/16"* ]]; }
recovers 10 exposed

scenario 'hiding is idempotent, and also works with a static address'
within 2 weave 1 hide "$host/16"
within 2 weave 1 hide
assert_refused ' 0 received' on 1 ping -c 1 -W 1 "$two"
weave 1 expose 10.99.7.1/24 10.99.8.1/24
assert_eq "$(weave 1 ps weave:expose | wc -w)" 4 'fields in the weave:expose line'
weave 1 expose net:10.43.0.0/16 net:default >/dev/null
assert_eq "$(weave 1 ps weave:expose | wc -w)" 6 'fields in the weave:expose line'
weave 1 hide 10.99.7.1/24 net:10.43.0.0/16
assert_eq "$(weave 1 ps weave:expose | wc -w)" 4 'fields in the weave:expose line'
assert_refused 'address of a host' weave 1 expose 10.41.0.0/16
assert_refused '/30 or larger' weave 1 expose net:10.41.0.0/31
weave 1 hide
assert_omits ' vethweave' on 1 ip -o link show type veth

scenario "without an address, the host gets in, but not the containers of its bridges"
run 2 inner weave
run 1 bridged bridge
inner=$(address 2 inner weave)
weave 1 expose net:default >/dev/null
wait_for 5 reaches 1 bridged "$inner"
for network in '' weave; do
  weave 1 expose $network >/dev/null
  wait_for 5 on 1 ping -c 1 -W 5 "$inner"
  reaches_not 1 bridged "$inner"
done
launch_down
