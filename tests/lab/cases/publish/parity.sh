#!/usr/bin/env bash
# Compares the label with Docker's -p on host 1, over IPv4 and IPv6. Docker has port 9080, a local
# backend 8080, and one on host 2 has 8081. The differences at the end are in
# docs/reference/limits.md.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/publish.sh"
. "$LIB/firewalls.sh"

launch_up 2 --publish-ports 8081,8081/udp
outside_up
on 1 sysctl -qw net.ipv4.conf.all.rp_filter=1 net.ipv6.conf.eth0.accept_ra=1
for number in 1 2; do
  network $number web --subnet 10.40.0.0/16 --ip-range 10.40.$number.0/24 --ipv6 --subnet fd40::/64 --ip-range fd40::$number:0/112
done
backend 1 local web --label "$PUBLISH=8080:80, 8080:80/udp, 5060/udp"
backend 2 remote web --label "$PUBLISH=8081:80, 8081:80/udp"
assert_response "local $CLIENT6" outside 'tcp fd77::1 8080'
assert_eq "$(on 1 sysctl -n net.ipv6.conf.eth0.accept_ra)" 2 accept_ra
d 1 network create --ipv6 --subnet 172.30.0.0/24 --subnet fd30::/64 classic >/dev/null
backend 1 docker classic -p 9080:80 -p 9080:80/udp -p 5062:5062/udp
run 1 neighbour bridge

declare -A ports=([docker]=9080 [local]=8080 [remote]=8081)
addresses=("$UNDERLAY.1" fd77::1)
# Without ip6tables, Docker serves IPv6 through docker-proxy, which no ban in the forward hook stops.
programs=(iptables)
! has_ip6tables 1 || programs+=(ip6tables)

# PORT in the arguments stands for each of the three.
all_serve() { # WHERE... 'ARGUMENTS'
  local name arguments=${*: -1}
  for name in docker local remote; do
    assert_response "$name *" "${@:1:$#-1}" "${arguments//PORT/${ports[$name]}}"
  done
}
none_serves() { # ADDRESS
  local name attempt attempts=()
  for name in docker local remote; do
    assert_no_response outside "tcp $1 ${ports[$name]}" &
    attempts+=($!)
  done
  for attempt in "${attempts[@]}"; do wait "$attempt"; done
}
with_rule() { # PROGRAM TABLE 'RULE' CMD...
  on 1 "$1" -t "$2" -I $3
  "${@:4}"
  on 1 "$1" -t "$2" -D $3
}

for address in "${addresses[@]}"; do
  all_serve outside "tcp $address PORT"
  all_serve outside "udp $address PORT up=3000 down=3000"
  all_serve on 1 "tcp $address PORT"
done

scenario 'bans'
for program in "${programs[@]}"; do
  address=$UNDERLAY.1 banned=$CLIENT
  [[ $program == iptables ]] || address=fd77::1 banned=$CLIENT6
  for match in '' '-p tcp --dport 80' '-p tcp -m conntrack --ctorigdstport 8080:9080'; do
    with_rule $program filter "DOCKER-USER -s $banned $match -j DROP" none_serves $address
  done
  with_rule $program raw "PREROUTING -s $banned -j DROP" none_serves $address
done
on 1 nft "$(documented guides/publish.md 'Ban clients' nft | sed "s/^nft //; s/'//g; s/198.51.100.7/$CLIENT/; s/2001:db8::bad/$CLIENT6/")"
d 1 network create unrelated >/dev/null
none_serves $UNDERLAY.1
! has_ip6tables 1 || none_serves fd77::1
on 1 nft delete table inet bans

scenario 'hardening in prerouting'
has_no_connection() { prints '' inside "$1" "$2" ss -Htn state established; }
on 1 nft 'table inet hardening { chain in { type filter hook prerouting priority mangle
  ct state invalid drop; ct state new tcp flags & syn == 0 drop; }; }'
for address in "${addresses[@]}"; do all_serve outside "tcp $address PORT down=300000"; done
for container in '1 docker' '1 local' '2 remote'; do wait_for 5 has_no_connection $container; done
on 1 nft delete table inet hardening

scenario 'addresses that no interface lists, and new ones'
router ip route add 198.51.100.0/24 via $UNDERLAY.1
on 1 ip route add local 198.51.100.1 dev eth0
all_serve outside 'tcp 198.51.100.1 PORT'
weave 1 stop
on 1 sh -ec 'ip address add 198.51.100.2/32 dev eth0; ip address add fd77::100/64 dev eth0 nodad'
for address in 198.51.100.2 fd77::100; do assert_response "local *" outside "tcp $address 8080"; done
launch 1 >/dev/null

scenario 'containers as clients'
for container in neighbour local; do
  all_serve inside 1 $container "tcp $UNDERLAY.1 PORT wait=5"
done
for name in docker local; do assert_response "$name *" on 1 "tcp 127.0.1.1 ${ports[$name]}"; done

scenario 'source ports'
outside python3 -c 'import socket
s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
s.setsockopt(socket.IPPROTO_IP, socket.IP_TTL, 3)  # Two are left after the router, as from a metadata service.
s.bind(("", 7000))
while True: peer = s.recvfrom(99)[1]; s.sendto(b"port %d\n" % peer[1], peer)' >/dev/null 2>&1 &
assert_response 'port 5062' inside 1 docker "udp $CLIENT 7000 source=5062"
assert_response 'port 5060' inside 1 local "udp $CLIENT 7000 source=5060"
for port in "${ports[@]}"; do assert_response "port $port" inside 1 neighbour "udp $CLIENT 7000 source=$port"; done

scenario 'replies without "do not fragment" on a path with a small MTU'
for container in '1 docker' '1 local' '2 remote'; do inside $container sysctl -qw net.ipv4.ip_no_pmtu_disc=1; done
router ip route add $CLIENT dev client mtu lock 1280
all_serve outside "udp $UNDERLAY.1 PORT down=1300"

scenario 'differences'
assert_response '*refused' on 1 'tcp 127.0.0.1 8081'
assert_response '*refused' on 1 'tcp ::1 8080'
is_reported() {
  wait_for 15 has_warning 1 forwarding-blocked 'does not forward packets for 169.254.64.0/18'
  # The port counts as open until IPv6 is cut off too.
  on 1 nft 'table ip6 block { chain forward { type filter hook forward priority 0; drop; }; }'
  wait_for 15 lists_port 1 '8081/tcp remote 1/1 host2'
  on 1 nft delete table ip6 block
}
with_rule iptables filter 'DOCKER-USER -d 169.254.0.0/16 -j DROP' is_reported
wait_for 10 has_no_warning 1 forwarding-blocked 'does not forward'
wait_for 10 lists_port 1 '8081/tcp remote 1/1 host1 host2'
is_redirected() {
  assert_response '*refused' outside "tcp $UNDERLAY.1 18080"
  wait_for 10 has_warning 1 port-diverted "redirects to port 8080/tcp at $UNDERLAY.1 do not reach"
}
with_rule iptables nat 'PREROUTING -p tcp --dport 18080 -j REDIRECT --to-ports 8080' is_redirected

scenario 'another rule takes the port'
# A rule for another machine's address takes nothing, even if the host can bind to that address.
on 1 sysctl -qw net.ipv4.ip_nonlocal_bind=1
with_rule iptables nat "PREROUTING -d 198.51.100.9 -p tcp -j DNAT --to $(address 1 docker classic):80" \
  assert_response 'docker *' outside 'tcp 198.51.100.9 8081'
is_diverted() {
  assert_response 'docker *' outside "tcp $UNDERLAY.1 8080"
  wait_for 10 has_warning 1 port-diverted "clients of port 8080/tcp at $UNDERLAY.1 do not reach"
  has_no_warning 1 port-diverted 'clients of port 8081/tcp'
}
with_rule iptables nat "PREROUTING -p tcp --dport 8080 -j DNAT --to $(address 1 docker classic):80" is_diverted

d 1 rm -f docker >/dev/null
d 1 network rm classic unrelated >/dev/null
for number in 1 2; do clean_host $number; done
launch_down
