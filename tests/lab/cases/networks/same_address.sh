#!/usr/bin/env bash
# An address in use is refused on other hosts. A new container that reuses an address with a
# different MAC is reachable although its neighbours cached the old one.
. "$(dirname "$0")/../../lib/hosts.sh"

mesh_up 3
for number in 1 2 3; do network $number web --subnet 10.40.0.0/16; done
run 1 c1 web --ip 10.40.0.10
run 2 c2 web --ip 10.40.0.20
reaches 2 c2 10.40.0.10

refusal=$(d 3 run -d --name c3 --network web --ip 10.40.0.10 lab 2>&1) && fail "an address was allocated twice"
assert_contains "$refusal" host1
assert_contains "$refusal" --ip-range
d 3 rm -f c3 >/dev/null 2>&1 || true

mac() { d "$1" inspect -f '{{.NetworkSettings.Networks.web.MacAddress}}' "$2"; } # N CONTAINER
has_cached() { d "$1" exec "$2" /usr/bin/ip neigh show | matches -F "$3"; }         # N CONTAINER MAC
for round in 1 2 3; do
  old_mac=$(mac 1 c1)
  d 1 rm -f c1 >/dev/null
  run 1 c1 web --ip 10.40.0.10
  # Tools that recreate a container pass its MAC address on, so it must not come with the IP address.
  assert_ne "$(mac 1 c1)" "$old_mac" 'MAC addresses of the old and the new container'
  # Without traffic, only an announcement can update the neighbour's cache.
  wait_for 5 has_cached 2 c2 "$(mac 1 c1)"
  reaches 2 c2 10.40.0.10 || fail "not reachable after the address was reused, round $round"
done

# The plugin's IPAM skips addresses that another host's engine has allocated.
network 1 mixed --subnet 10.41.0.0/16
network 2 mixed --subnet 10.41.0.0/16 --ipam-driver "$PLUGIN"
run 2 m1 mixed
first=$(address 2 m1 mixed)
run 1 m2 mixed --ip "${first%.*}.$((${first##*.} + 1))"
reaches 2 m1 "$(address 1 m2 mixed)"
run 2 m3 mixed
reaches 1 m2 "$(address 2 m3 mixed)"

# Duplicate MAC addresses cause a warning. Newer Docker clients cannot set one on older engines.
for number in 1 2; do
  on $number curl -sf --unix-socket /run/docker.sock -H 'Content-Type: application/json' \
    -d '{"Image": "lab", "MacAddress": "02:00:00:00:00:07", "HostConfig": {"NetworkMode": "web"}, "NetworkingConfig":
      {"EndpointsConfig": {"web": {"IPAMConfig": {"IPv4Address": "10.40.0.3'$number'"}}}}}' \
    "http://docker/v1.41/containers/create?name=twin$number" >/dev/null
  d $number start "twin$number" >/dev/null
done
warns() { report "$1" | jq -r '.own_warnings[].message' | grep -F '02:00:00:00:00:07' | grep "host$2"; }
wait_for 5 warns 1 2
wait_for 5 warns 2 1

# The address moves to another host.
d 1 rm -f c1 >/dev/null
# Retry until the removal has propagated. A container that failed to start still holds its name.
take_over() { d 3 rm -f c3 >/dev/null 2>&1; run 3 c3 web --ip 10.40.0.10; }
wait_for 2 take_over
reaches 2 c2 10.40.0.10 || fail "not reachable after a move"
