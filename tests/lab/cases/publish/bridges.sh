#!/usr/bin/env bash
# Published ports bypass Docker's rules, but the containers on its bridges keep their restrictions.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/publish.sh"

launch_up 1
outside_up
network 1 web --subnet 10.40.0.0/16
backend 1 web web --label "$PUBLISH=80, 80/udp, 51820:80/udp"
serve outside 7000 outside
assert_response "web $CLIENT" outside "tcp $UNDERLAY.1 80"

bridge() { # NAME NUMBER OPTION
  d 1 network create --subnet "172.30.$2.0/24" "$3" "$1" >/dev/null
  run 1 "$1" "$1"
}
bridge routed 1 --opt=com.docker.network.bridge.enable_ip_masquerade=false
bridge named 2 --opt=com.docker.network.bridge.name=own0
bridge closed 3 --internal
wait_for 10 on 1 sh -c 'nft list set ip weave-publish internal | grep -q br-'

echo '-- an internal network reaches no published port'
assert_response 'web 172.30.2.2' inside 1 named 'udp 172.30.2.1 80'
for protocol in tcp udp; do assert_no_response inside 1 closed "$protocol 172.30.3.1 80"; done

echo '-- a published source port is replaced, but only where Docker masquerades'
for port in 80 51820; do
  for container in named web; do
    assert_response "outside $UNDERLAY.1" inside 1 $container "udp $CLIENT 7000 source=$port"
  done
done
assert_no_response inside 1 routed "udp $CLIENT 7000 source=80"

echo '-- sources are checked on a bridge with its own name'
inside 1 named sh -ec "ip address add 198.51.100.9/32 dev eth0; ip route add $UNDERLAY.1 via 172.30.2.1 src 198.51.100.9"
assert_no_response inside 1 named "udp $UNDERLAY.1 80"
on 1 nft list chain ip weave-publish asymmetric | matches 'own0.*packets [1-9]' || fail 'the request was not dropped'

d 1 rm -f routed named closed >/dev/null
d 1 network rm routed named closed >/dev/null
clean_host 1
launch_down
