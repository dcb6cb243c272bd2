#!/usr/bin/env bash
# Host 1 passes its clients to a backend on host 3, which it reaches only through host 2 and over a
# small MTU. Then host 1 uninstalls Weave Net while it has the port open.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/publish.sh"
. "$LIB/partial_mesh.sh"
template=image
# As with Tailscale. What the tunnel leaves of this is too little for IPv6.
export LAB_MTU=1280

chain=([1]=2 [2]='1 3' [3]=2)
partial_mesh chain WEAVE_PASSWORD=a-long-enough-password WEAVE_PUBLISH_PORTS=443,53/udp
outside_up
network 3 web --subnet 10.40.0.0/16 --ipv6 --subnet fd40::/64
backend 3 web web --label "$PUBLISH=443:80, 53:80/udp"
wait_for 20 uses_transport 1 3 'tunnel traffic is relayed via'

for pair in "$UNDERLAY.1 $CLIENT" "fd77::1 $CLIENT6"; do
  read -r host source <<<"$pair"
  assert_response "web $source" outside "tcp $host 443 up=300000 down=300000"
  assert_response "web $source" outside "udp $host 53 up=5000 down=5000"
done

weave 1 uninstall
wait_for 5 has_no_gateway 1
assert_response '*refused' outside "tcp $UNDERLAY.1 443"
assert_response "web $CLIENT" outside "tcp $UNDERLAY.2 443"

clean_host 3
for number in 2 3; do wait_for 15 has_no_gateway $number; done
