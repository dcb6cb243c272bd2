#!/usr/bin/env bash
# `weave trace` names the cause of each kind of failure, or says that it cannot tell.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/policy.sh"

launch_up 2
server 2 shop-db-1 weave --network-alias db $(member_of shop/db) --label "$ALLOW=vpn:80, 10.32.9.9:81"
server 1 vpn weave
run 1 sidecar container:vpn

scenario "a container in the namespace of another"
wait_for 15 weave 1 trace sidecar db:80
assert_exit 4 'shares the network of vpn' weave 1 trace sidecar db:81
run 1 client weave
wait_for 15 weave 1 trace client "$(d 1 inspect -f '{{.Id}}' vpn):80"
assert_exit 5 'client cannot resolve sidecar' weave 1 trace client sidecar:80
d 1 restart -t 0 vpn >/dev/null
assert_exit 5 'has stopped or restarted since' weave 1 trace sidecar db:80

scenario "a container in the host's namespace, and one that the host routes"
weave 1 expose 10.32.9.9/12
run 1 native host
wait_for 15 weave 1 trace native shop/db:81
run 1 routed bridge
assert_exit 1 'a route leads to that address' weave 1 trace routed shop/db:81
weave 1 hide
assert_exit 5 'but the source is not' weave 1 trace routed shop/db:81

scenario "what the trace cannot see"
assert_exit 1 'routing mesh' weave 1 trace 203.0.113.7 $UNDERLAY.1:8080
assert_exit 1 'may ignore probes' weave 1 trace client 203.0.113.7:53/udp

scenario "a service of another project, and a network whose subnets differ"
says() { [[ $("${@:2}" 2>&1) == *"$1"* ]]; } # TEXT CMD...
for number in 1 2; do network $number split -o works.weave.network=split --subnet 10.9$number.0.0/16; done
network 2 other --subnet 10.93.0.0/16
run 2 other-cache-1 other $(member_of other/cache)
run 1 near split
run 2 far split
wait_for 30 says 'other/cache runs on host2' weave 1 trace client cache:80
wait_for 30 says 'does not have that subnet on this host' weave 1 trace near far

scenario "a network that shares only its name with another"
for number in 1 2; do network $number twin --subnet 10.8$number.0.0/16; run $number twin$number twin; done
wait_for 30 says 'separate from the network twin on host2 (10.82.0.0/16)' weave 1 trace twin1 twin2

scenario "an outdated entry in the hosts file"
run 1 stale weave --add-host db:10.32.9.99
assert_exit 5 "/etc/hosts, but the container has $(address 2 shop-db-1 weave)" weave 1 trace stale db:80

scenario "a paused container"
d 2 pause shop-db-1 >/dev/null
wait_for 30 says 'is paused, unhealthy or starting' weave 1 trace vpn db:80
# The exit code depends on whether the probes have filled the server's backlog.
assert_refused 'is paused' weave 1 trace vpn shop-db-1:80
run 2 neighbour weave
assert_refused 'is paused' weave 2 trace neighbour db:80
d 2 rm -f neighbour >/dev/null
d 2 unpause shop-db-1 >/dev/null
wait_for 30 weave 1 trace vpn db:80

scenario "a port that is published to a target where nothing listens"
server 1 site weave --label works.weave.publish=8000:80,8001:8080
wait_for 30 on 2 python3 -S "$CLIENTS/echo.py" tcp $UNDERLAY.1 8000
for number in 1 2; do
  wait_for 30 weave $number trace 203.0.113.7 site:8000
  wait_for 30 says 'check that site listens on port 8080/tcp' weave $number trace 203.0.113.7 site:8001
done
assert_exit 5 'nothing listens' weave 1 trace 203.0.113.7 site:8001

scenario "the administrator's firewall in front of a published port"
on 1 iptables -I DOCKER-USER -i eth0 -j DROP
assert_times_out on 2 python3 -S "$CLIENTS/echo.py" tcp $UNDERLAY.1 8000
assert_exit 1 '`-A DOCKER-USER -i eth0 -j DROP` has dropped packets' weave 1 trace $UNDERLAY.2 site:8000
on 1 iptables -D DOCKER-USER 1
d 1 rm -f site >/dev/null

scenario "a path that drops large packets"
db=$(address 2 shop-db-1 weave)
on 2 nft 'add table inet small; add chain inet small in { type filter hook input priority -300; }
  add rule inet small in iifname eth0 meta l4proto udp meta length gt 1000 drop'
wait_for 60 says 'the path to host2 is down' weave 1 trace vpn "$db:80"
on 2 nft delete table inet small
wait_for 60 weave 1 trace vpn "$db:80"

scenario "a dead host"
lab cut 2
wait_for 60 says 'does not resolve, because it is on host2' weave 1 trace vpn db:80
assert_exit 5 'only on unreachable hosts: host2' weave 1 trace vpn db:80
assert_exit 5 'host2 or its daemon is unreachable' weave 1 trace vpn "$db:80"
assert_exit 5 'only on unreachable hosts: host2' weave 1 trace vpn shop/db:80
assert_exit 1 'these are unreachable: host2' weave 1 trace vpn shop/unknown:80
lab heal 2

scenario "a host with another password, whose containers are no longer known"
wait_for 60 weave 1 trace vpn db:80
for number in 1 2; do
  weave $number stop >/dev/null
  WEAVE_PASSWORD=password-$number launch $number >/dev/null 2>&1 || true
done
wait_for 90 says 'unreachable: host2; see `weave status`' weave 1 trace vpn shop/db:80
launch_down
