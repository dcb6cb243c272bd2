#!/usr/bin/env bash
# Networks with the same subnet on standalone hosts form one network with full connectivity,
# including between the subnets of one network.
. "$(dirname "$0")/../../lib/hosts.sh"

mesh_up 3
local_network 3 web 10.40
assert_eq "$(d 1 network inspect -f '{{.Scope}}' web)" local scope
for number in 1 2 3; do run $number c$number web; done
one=$(address 1 c1 web) two=$(address 2 c2 web) three=$(address 3 c3 web)
all_reach_all "1:c1:$one" "2:c2:$two" "3:c3:$three"
lists_remote_container() { weave 1 status endpoints | matches -E '^c2 +web '; }
wait_for 5 lists_remote_container

# Two containers on the same host.
run 1 c4 web
all_reach_all "1:c1:$one" "1:c4:$(address 1 c4 web)"

# Stop and start.
d 1 stop c1 >/dev/null
reaches_not 2 c2 "$one"
d 1 start c1 >/dev/null
reaches 2 c2 "$(address 1 c1 web)"
reaches 1 c1 "$two"

# Common mistakes are reported with a remedy: a wrong prefix length, a bridge's subnet, and subnets
# that each engine chose independently.
assert_refused 'did you mean 10.40.9.1/16?' weave 1 expose 10.40.9.1/24
assert_refused '--aux-address' weave 1 expose 10.32.7.7/12 10.40.1.200/16
# The failed command was rolled back, so its first address is available.
weave 1 attach 10.32.7.7/12 c1 >/dev/null
weave 1 detach 10.32.7.7/12 c1 >/dev/null
weave 1 expose 10.40.9.1/16 >/dev/null
wait_for 5 on 1 ping -c 1 -W 5 "$two"
weave 1 hide
weave 1 expose 10.43.0.1/16 10.43.0.2/16 >/dev/null
network 1 late --subnet 10.43.0.0/16
assert_refused 'weave hide' d 1 run --rm --network late lab true
weave 1 hide
d 1 run --rm --network late lab true
bridge=$(d 1 network inspect -f '{{(index .IPAM.Config 0).Subnet}}' docker_gwbridge)
assert_refused 'bridge docker_gwbridge' network 1 clash --ipam-driver "$PLUGIN" --subnet "$bridge"
# A shared name option does not make the engines choose the same subnet.
network 1 other
for number in 1 2; do network $number plain -o works.weave.network=plain; done
warns() { report "$1" | jq -r '.own_warnings[].message' | grep -F "network plain has subnet" | grep "host$2"; }
wait_for 10 warns 1 2
wait_for 10 warns 2 1
d 2 network rm plain >/dev/null
wait_for 10 has_no_warning 1 network-split 'network plain has subnet'
# A network with two subnets and a custom interface prefix.
for number in 1 2; do
  network $number wide --subnet 192.168.10.0/25 --subnet 192.168.20.0/25 --opt com.docker.network.container_iface_prefix=wide
done
run 1 near wide --ip 192.168.10.11
run 2 far wide --ip 192.168.20.12
wait_for 5 reaches 1 near 192.168.20.12
assert_eq "$(interface 1 near 192.168.10.11)" wide0
# By default the interface is eth0, as on Docker's networks, since programs advertise its address.
assert_eq "$(interface 2 c2 "$two")" eth0
