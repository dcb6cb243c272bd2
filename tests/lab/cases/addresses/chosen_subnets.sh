#!/usr/bin/env bash
# Subnets that the plugin chooses work together with the network `weave` and with `weave expose`.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/addresses.sh"
. "$LIB/launch.sh"

launch_up 1
network 1 early --ipam-driver "$PLUGIN" --ipam-opt works.weave.network=early
weave 1 expose >/dev/null
network 1 named --ipam-driver "$PLUGIN" --ipam-opt works.weave.network=named --ipv6
network 1 unnamed --ipam-driver "$PLUGIN" --ipv6

run 1 proxy weave
for name in early named unnamed; do
  d 1 network connect $name proxy
  run 1 $name $name
  reaches 1 $name "$(address 1 proxy $name)"
done

# The host can join these networks too.
for name in named unnamed; do
  weave 1 expose "net:$(subnet 1 $name)" >/dev/null
  wait_for 5 on 1 ping -c 1 -W 5 "$(address 1 $name $name)"
done

# Without the name, each host would choose another IPv6 subnet.
assert_refused 'ipam-opt works.weave.network=six' \
  network 1 six --ipam-driver "$PLUGIN" -o works.weave.network=six --subnet 10.90.0.0/16 --ipv6

# If a route covers all subnets, the errors say so.
on 1 ip route add 10.48.0.0/12 dev eth0
assert_refused 'overlaps a route' network 1 routed --ipam-driver "$PLUGIN" --ipam-opt works.weave.network=routed
on 1 ip route del 10.48.0.0/12 dev eth0

# The host's own route outlasts a network. Both remedies work.
recreate() { network 1 early --ipam-driver "$PLUGIN" --ipam-opt works.weave.network=early "$@"; }
early=$(subnet 1 early)
exposed=$(weave 1 expose "net:$early")/${early#*/}
d 1 rm -f early proxy >/dev/null
d 1 network rm early >/dev/null
assert_refused "weave hide $exposed" recreate
recreate --subnet "$early"
d 1 network rm early >/dev/null
weave 1 hide "$exposed" >/dev/null
recreate

for name in named unnamed; do weave 1 hide "net:$(subnet 1 $name)" >/dev/null; done
weave 1 hide >/dev/null
clean_host 1
launch_down
