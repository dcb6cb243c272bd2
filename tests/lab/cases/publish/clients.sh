#!/usr/bin/env bash
# A published port on standalone hosts: who can connect, which address the container sees, and what
# else a container with one interface can do. Host 1 does not have the network.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/publish.sh"
trust_underlay

launch_up 3 --publish-ports 443,53/udp,81-91
outside_up
for number in 1 2 3; do on $number sysctl -qw net.ipv4.conf.all.rp_filter=1; done
for number in 2 3; do
  network $number web --subnet 10.40.0.0/16 --ip-range 10.40.$number.0/24 --ipv6 --subnet fd40::/64 --ip-range fd40::$number:0/112
done
wait_for_preferred_transports
run 1 bridged bridge
has_no_gateway 1 || fail 'a host without labels has a gateway'

scenario 'every host that lists the port accepts it, and the container sees the client'
backend 2 web web --label "$PUBLISH=443:80, 53:80/udp, 127.0.0.1:81:80, $UNDERLAY.0/31:82:80" $(weave 2 dns-args)
assert_eq "$(interfaces 2 web)" eth0
for number in 1 2 3; do
  for port in 'tcp @ 443' 'udp @ 53'; do
    assert_response "web $CLIENT" outside "${port/@/$UNDERLAY.$number}"
    assert_response "web $CLIENT6" outside "${port/@/fd77::$number}"
  done
done
wait_for 5 lists_port 1 '443/tcp web 1/1 host1 host2 host3'
wait_for 5 lists_port 3 "$UNDERLAY.0/31:82/tcp web 1/1 host1"
assert_response "web $CLIENT" outside "tcp $UNDERLAY.1 82"
assert_response '*refused' outside "tcp $UNDERLAY.2 82"
assert_response '*refused' outside "tcp $UNDERLAY.1 81"
assert_report_matches_schema 1

scenario 'large packets, and a small path MTU of which only ICMP tells'
forget_mtus() {
  outside sh -c 'ip route flush cache; ip -6 route flush cache'
  inside 2 web sh -c 'ip route flush cache; ip -6 route flush cache'
}
for number in 1 2; do
  assert_response "web $CLIENT" outside "udp $UNDERLAY.$number 53 up=1470 df=0"
  for address in $UNDERLAY.$number fd77::$number; do
    assert_response 'web *' outside "tcp $address 443 up=300000 down=300000"
    assert_response 'web *' outside "udp $address 53 up=5000 down=5000"
  done
done
for address in $CLIENT $CLIENT6; do router ip route add $address dev client mtu lock 1300; done
for address in $UNDERLAY.1 fd77::1; do
  forget_mtus
  assert_response 'web *' outside "tcp $address 443 down=300000"
done

scenario 'hosts and containers as clients'
assert_response 'web 169.254.64.1' on 2 'tcp 127.0.0.1 81'
for port in 81 443; do assert_response '*refused' on 1 "tcp 127.0.0.1 $port"; done
for number in 1 2; do
  assert_response "web $UNDERLAY.$number" on $number "tcp $UNDERLAY.$number 443"
done
assert_response 'web 169.254.96.1' inside 1 bridged "tcp $UNDERLAY.1 443"
assert_response 'web 169.254.96.1' inside 2 web "tcp $UNDERLAY.2 443"
assert_response 'web fd77:6561:7665:1::1' inside 2 web 'udp fd77::2 53'
assert_response "web $UNDERLAY.2" inside 2 web "tcp $UNDERLAY.1 443"

scenario 'the way out, the host and weaveDNS'
serve outside 7000 outside
assert_response "outside $UNDERLAY.2" inside 2 web "tcp $CLIENT 7000 up=300000 down=300000"
assert_response 'outside fd77::2' inside 2 web "udp $CLIENT6 7000"
network 3 single --subnet 10.41.0.0/16 -o works.weave.gateway=true
run 3 member single --add-host the-host:host-gateway
assert_eq "$(interfaces 3 member)" eth0
serve host3 7001 on 3
assert_response 'host3 169.254.65.*' inside 3 member "tcp $(lookup 3 member the-host) 7001"
run 3 other web
resolves_other() { [[ $(lookup 2 web other.weave.local) == "$(address 3 other web)" ]]; }
wait_for 10 resolves_other
assert_eq "$(interfaces 3 other)" 'eth0 eth1'
backend 3 classic single -p 8080:80
assert_eq "$(d 3 port classic 80 | sed -n 1p)" 0.0.0.0:8080
assert_response "classic $CLIENT" outside "tcp $UNDERLAY.3 8080"
wait_for 10 has_warning 3 docker-ports "$PUBLISH=8080:80"
d 3 rm -f classic >/dev/null

scenario 'replicas share a port, and a host prefers its own'
for number in 2 3; do
  backend $number "app$number" web --label "$PUBLISH=90:80" --label com.docker.compose.project=shop --label com.docker.compose.service=app
done
assert_response 'app2 app3' outside "names $UNDERLAY.1 90"
for number in 2 3; do assert_response "app$number" outside "names $UNDERLAY.$number 90"; done

scenario 'network policy'
backend 2 guarded web --label "$PUBLISH=91:80" --label works.weave.allow=203.0.113.0/24:80
assert_response "guarded $CLIENT" outside "tcp $UNDERLAY.1 91 down=300000"
assert_response "outside $UNDERLAY.2" inside 2 guarded "tcp $CLIENT 7000"
assert_no_response on 3 "tcp $UNDERLAY.1 91"
assert_no_response inside 2 web "tcp $UNDERLAY.2 91"
has_flow() { weave 2 flows | tr -s ' ' | matches -F "$1"; }
wait_for 15 has_flow '(outside) guarded 80/tcp allowed'
wait_for 15 has_flow '(outside) guarded 80/tcp denied'
assert_exit 0 allowed weave 2 trace $CLIENT $UNDERLAY.1:91
assert_exit 1 'run `weave trace` on host2' weave 1 trace $CLIENT $UNDERLAY.1:91
assert_exit 4 denied weave 1 trace 198.51.100.1 guarded:91
for number in 1 2 3; do assert_no_warnings $number; done

scenario 'nothing is left'
for number in 1 2 3; do d $number rm -f $(d $number ps -aq) >/dev/null; done
for number in 1 2 3; do wait_for 15 has_no_gateway $number; done
assert_response '*refused' outside "tcp $UNDERLAY.1 443"
for number in 2 3; do clean_host $number; done
launch_down
