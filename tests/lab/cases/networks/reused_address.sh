#!/usr/bin/env bash
# A running container keeps its interface when Docker gives one of its addresses to another.
. "$(dirname "$0")/../../lib/hosts.sh"

mesh_up 1
network 1 web --ipv6 --subnet 10.40.0.0/16 --subnet fd40::/64 -o works.weave.gateway=true
run 1 client web
run 1 server web --ip 10.40.0.9

scenario 'Docker has lost track of the address'
request=$(jq -n --arg network "$(d 1 network inspect -f '{{.Id}}' web)" \
  '{NetworkID: $network, EndpointID: "0123456789abcdef", Interface: {Address: "10.40.0.9/16"}}')
response=$(on 1 sh -c 'curl -sS --unix-socket /run/docker/plugins/*/weave.sock -d "$0" http://plugin/NetworkDriver.CreateEndpoint' "$request")
assert_contains "$response" 'on this host still uses'
reaches 1 client 10.40.0.9

version=$(d 1 version -f '{{.Server.Version}}')
if ((${version%%.*} < 29)); then
  echo 'skipped: a container that disables IPv6 on one interface, which needs Engine 29'
  exit
fi

scenario 'Docker has released the address of a container that disables IPv6'
run 1 four name=web,ip=10.40.0.10,ip6=fd40::10,driver-opt=com.docker.network.endpoint.sysctls=net.ipv6.conf.IFNAME.disable_ipv6=1
run 1 six web --ip6 fd40::10
assert_reachable_again 1 client 10.40.0.10
wait_for 10 reaches 1 client fd40::10
assert_no_warnings 1
