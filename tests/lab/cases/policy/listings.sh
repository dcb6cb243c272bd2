#!/usr/bin/env bash
# The rules for a small application match their listings, so that every change to the firewall shows
# in a diff. `web` publishes a port on both hosts and is the only client of the database `db`.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/listing.sh"
. "$LIB/policy.sh"
. "$LIB/publish.sh"
trust_underlay

# The listings are those for one Engine. The oldest also fails to set the fixed MAC addresses.
[[ ${ENGINE:-28} == 28 ]] || export ENGINE=28 LAB_TEMPLATES=

mesh_up 2 WEAVE_PUBLISH_PORTS=80
for number in 1 2; do on $number ip address add fd77::$number/64 dev eth0 nodad; done
local_network 2 shop 10.50 --ipv6 --subnet fd40::/64
server 1 db shop --ip 10.50.1.10 --ip6 fd40::1:10 --mac-address 02:00:00:00:00:10 \
  --label "$ALLOW=web:80"
server 1 web shop --ip 10.50.1.20 --ip6 fd40::1:20 --mac-address 02:00:00:00:00:20 \
  --label "$PUBLISH=80"
wait_for 15 lists_port 1 '80/tcp web 1/1 host1 host2'
assert_allowed 1 web tcp 10.50.1.10 80

RENAME='s/(tproxy to 127.0.0.11):[0-9]+/\1:PORT/; s/(l4proto 25[34] @nh,160,32) 0x[0-9a-f]+/\1 PORTS/;'
RENAME+='s/ct count over [0-9]+/ct count over LIMIT/; s/(numgen inc mod) [0-9]+/\1 BUCKETS/;'
for name in db web; do
  endpoint=$(d 1 inspect -f '{{.NetworkSettings.Networks.shop.EndpointID}}' $name)
  RENAME+="s/vp${endpoint:0:12}/vp-$name/g;"
done

for table in ports vxlan sources gwbridge publish forwarding; do assert_listing weave-$table on 1; done
for table in policy routed; do assert_listing weave-$table on 1 ip netns exec weave; done
assert_listing weave-router on 1 ip netns exec weave-gw2
assert_listing weave-dns inside 1 web

network 1 closed --internal --subnet 10.51.0.0/16 --ipv6 --subnet fd41::/64
run 1 app closed --label 'works.weave.egress=api.example:443, *.pkg.example, 10.0.0.0/8:53/udp, internet:80'
endpoint=$(d 1 inspect -f '{{.NetworkSettings.Networks.closed.EndpointID}}' app)
RENAME+="s/vp${endpoint:0:12}/vp-app/g;"
assert_listing weave-egress on 1 ip netns exec weave-gw3
LISTING=weave-egress-ports assert_listing weave-egress on 1 ip netns exec weave

weave 1 expose net:default >/dev/null
weave 1 expose shop >/dev/null
RENAME='s/saddr [0-9.]+ /saddr EXPOSED /' assert_listing weave-expose on 1
weave 1 hide >/dev/null
weave 1 hide shop >/dev/null
