#!/usr/bin/env bash
# The containers on Docker's bridges reach published ports, and keep their restrictions.
# Host 2 has no gateway.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/publish.sh"

launch_up 2
network 1 web --subnet 10.40.0.0/16
backend 1 web web --label "$PUBLISH=80, 80/udp"

bridge() { # N NAME NUMBER OPTION
  d "$1" network create --subnet "172.30.$3.0/24" "$4" "$2" >/dev/null
  run "$1" "$2" "$2"
}
for number in 1 2; do bridge $number named 2 --opt=com.docker.network.bridge.name=own0; done
bridge 1 closed 3 --internal

scenario 'an internal network reaches no published port'
assert_response 'web 169.254.96.1' inside 1 named 'udp 172.30.2.1 80'
for protocol in tcp udp; do assert_no_response inside 1 closed "$protocol 172.30.3.1 80"; done

scenario "a container's own host drops its forged requests, whichever host they are for"
assert_response "web $UNDERLAY.2" inside 2 named "udp $UNDERLAY.1 80"
has_dropped() { # N
  probe inside "$1" named "udp $UNDERLAY.1 80" >/dev/null
  on "$1" nft list chain ip weave-sources from-containers | matches 'packets [1-9]'
}
for number in 1 2; do
  on $number sysctl -qw net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.own0.rp_filter=0
  inside $number named sh -ec "ip address add 198.51.100.9/32 dev eth0; ip route add $UNDERLAY.1 via 172.30.2.1 src 198.51.100.9"
  wait_for 10 has_dropped $number
done

d 1 rm -f named closed >/dev/null
d 2 rm -f named >/dev/null
d 1 network rm named closed >/dev/null
d 2 network rm named >/dev/null
clean_host 1
launch_down
