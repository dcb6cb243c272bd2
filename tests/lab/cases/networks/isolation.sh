#!/usr/bin/env bash
# Containers on different networks are isolated, on one host and across hosts, even with spoofed
# addresses and neighbour entries. Containers cannot reach the mesh ports, and VXLAN is accepted
# only from peers.
. "$(dirname "$0")/../../lib/hosts.sh"
trust_underlay

mesh_up 2
local_network 2 red 10.40
local_network 2 blue 10.41
run 1 red1 red --cap-add NET_ADMIN
run 2 red2 red
run 1 blue1 blue
run 2 blue2 blue
red2=$(address 2 red2 red) blue1=$(address 1 blue1 blue) blue2=$(address 2 blue2 blue)
reaches 1 red1 "$red2"
reaches 1 blue1 "$blue2"
assert_isolated 1 red1 1 blue1 "$blue1"
assert_isolated 1 red1 2 blue2 "$blue2"

scenario 'spoof an address from the other subnet'
dev=$(interface 1 red1 "$(address 1 red1 red)")
d 1 exec red1 /usr/bin/ip addr add 10.41.99.99/16 dev "$dev"
mac_of() { d "$1" exec "$2" cat "/sys/class/net/$(interface "$1" "$2" "$3")/address"; }
for target in "1 blue1 $blue1" "2 blue2 $blue2"; do
  read -r number container address <<<"$target"
  d 1 exec red1 /usr/bin/ip neigh replace "$address" lladdr "$(mac_of "$number" "$container" "$address")" dev "$dev"
  assert_isolated 1 red1 "$number" "$container" "$address" -I "$dev"
done

scenario "spoof the other container's address to attract its traffic"
d 1 exec red1 /usr/bin/ip addr add "$blue2/16" dev "$dev"
reaches 1 blue1 "$blue2"
assert_isolated 1 red1 1 blue1 "$blue1" -I "$blue2"
reaches 1 red1 "$red2"

scenario "Docker's bridges cannot reach the mesh port"
# Docker's bridges can reach other ports but not the mesh port, on this host or on the peer, which
# sees container traffic as coming from this host.
d 1 network create -o com.docker.network.bridge.name=shop shop >/dev/null
run 1 plain bridge -p 8080:80
run 1 named shop
d 1 exec -d plain socat TCP-LISTEN:80,fork,reuseaddr EXEC:hostname
for number in 1 2; do
  on $number socat -u TCP-LISTEN:6785,fork,reuseaddr OPEN:/dev/null >/dev/null 2>&1 &
done
connects() { d "$1" exec "$2" timeout 2 socat -u OPEN:/dev/null "TCP:$3:$4,connect-timeout=1"; } # N CONTAINER HOST PORT
is_closed() { { connects "$@" 2>&1 || true; } | matches -E 'refused|timed out'; }
for container in plain named; do
  for address in "$UNDERLAY.1" "$UNDERLAY.2"; do
    wait_for 5 connects 1 $container "$address" 6785
    wait_for 5 is_closed 1 $container "$address" 6783
  done
done
wait_for 5 on 2 socat -u OPEN:/dev/null "TCP:$UNDERLAY.1:8080"
for number in 1 2; do on $number pkill -f TCP-LISTEN:6785; done
on 1 socat -u OPEN:/dev/null "TCP:$UNDERLAY.2:6783" || fail 'the mesh port is blocked for the hosts too'

scenario 'a user of a peer cannot send to the VXLAN port'
user_drops() { on 1 nft -j list chain ip weave-vxlan from-sockets | jq '[.. | .counter? // empty | .packets] | add'; }
before=$(user_drops)
assert_refused 'not permitted' on 1 setpriv --reuid 65534 --regid 65534 --clear-groups /usr/bin/python3 -c \
  "import socket; socket.socket(type=socket.SOCK_DGRAM).sendto(b'', ('$UNDERLAY.2', 6784))"
assert_eq "$(user_drops)" $((before + 1)) 'dropped datagrams of local sockets'

scenario 'inject a VXLAN frame for red2 from a container (via its host) and from a non-peer'
there=$(interface 2 red2 "$red2")
vni=$(report 2 | jq ".segments[] | select(.networks[].name == \"red\") | .vni")
on 2 nsenter -t "$(container_pid 2 red2)" -n tcpdump -Uni "$there" -w "$WORK/inside.pcap" ether proto 0x88b6 >/dev/null 2>"$WORK/dump" &
dump=$!
wait_for 5 grep -q listening "$WORK/dump"
inject() { # TEXT, sent by the command that follows
  "${@:2}" python3 -c '
import os, socket, struct, sys
frame = bytes.fromhex(sys.argv[1].replace(":", "")) + b"\2\0\0\0\0\1\x88\xb6" + sys.argv[4].encode() * 8
udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
udp.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
udp.bind((os.environ.get("SOURCE", ""), 0))
udp.sendto(struct.pack("!II", 0x08000000, int(sys.argv[2]) << 8) + frame, (sys.argv[3], 6784))' \
    "$(mac_of 2 red2 "$red2")" "$vni" "$UNDERLAY.2" "$1"
}
inject stranger ip netns exec "weave-lab-$LAB"
inject container on 1 nsenter -t "$(container_pid 1 plain)" -n
# The positive control forges the address of a peer on the underlay.
inject peer ip netns exec "weave-lab-$LAB" env "SOURCE=$UNDERLAY.1"
wait_for 5 grep -qa peer "$WORK/inside.pcap"
on 2 pkill -INT -f inside.pcap
wait $dump || true
assert_omits 'stranger|container' tr -d '\0' <"$WORK/inside.pcap"

scenario "the hosts' NICs join bridges that Docker also uses, so containers get underlay addresses"
# The hosts stay connected, and these containers are still blocked.
for number in 1 2; do
  on $number sh -c "ip link add br1 type bridge && ip link set br1 up && ip link set eth0 master br1 &&
    ip addr flush dev eth0 && ip addr add $UNDERLAY.$number/24 dev br1"
  d $number network create -o com.docker.network.bridge.name=br1 --subnet $UNDERLAY.0/24 \
    --gateway $UNDERLAY.$number --ip-range $UNDERLAY.$((64 + 32 * number))/27 lan >/dev/null
done
run 2 near lan
expect_exit 1 'exit status: 0'
on 1 kill "$(daemon_pid 1)"
wait_for 60 has_connections 1 1
wait_for 30 uses_transport 1 2 vxlan
reaches 1 red1 "$red2"
for number in 1 2; do
  on $number socat -u TCP-LISTEN:6785,fork,reuseaddr OPEN:/dev/null >/dev/null 2>&1 &
done
for address in "$UNDERLAY.1" "$UNDERLAY.2"; do
  wait_for 5 connects 2 near "$address" 6785
  wait_for 5 is_closed 2 near "$address" 6783
done
for number in 1 2; do on $number pkill -f TCP-LISTEN:6785; done

scenario 'the rules are restored after another program flushes the firewall'
on 1 nft flush ruleset
are_back() { is_closed 1 plain "$UNDERLAY.1" 6783 && [[ $(on 1 nft list table ip weave-vxlan) == *"$UNDERLAY.2"* ]]; }
wait_for 10 are_back
reaches 1 red1 "$red2"
