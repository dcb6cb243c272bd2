#!/usr/bin/env bash
# An address belongs to one container: another host's container cannot have it, and a new container
# that has it, with another MAC, is reachable at once although neighbours remember the old one.
. "$(dirname "$0")/../../lib/hosts.sh"

mesh_up 3
for number in 1 2 3; do network $number web --subnet 10.40.0.0/16; done
run 1 c1 web --ip 10.40.0.10
run 2 c2 web --ip 10.40.0.20
reaches 2 c2 10.40.0.10

refusal=$(d 3 run -d --name c3 --network web --ip 10.40.0.10 lab 2>&1) && fail "an address is given twice"
assert_contains "$refusal" host1
assert_contains "$refusal" --ip-range
d 3 rm -f c3 >/dev/null 2>&1 || true

mac() { d "$1" inspect -f '{{.NetworkSettings.Networks.web.MacAddress}}' "$2"; } # N CONTAINER
has_cached() { d "$1" exec "$2" /usr/bin/ip neigh show | grep -qF "$3"; }         # N CONTAINER MAC
for round in 1 2 3; do
  old_mac=$(mac 1 c1)
  d 1 rm -f c1 >/dev/null
  run 1 c1 web --ip 10.40.0.10
  # Tools that recreate a container pass its MAC address on, so it must not come with the IP address.
  [[ $(mac 1 c1) != "$old_mac" ]] || fail "the MAC address $old_mac was reused"
  # Without traffic, only an announcement can update the neighbour's cache.
  wait_for 5 has_cached 2 c2 "$(mac 1 c1)"
  reaches 2 c2 10.40.0.10 || fail "not reachable at once, round $round"
done

# An address that another host's engine has given away is passed over where the plugin hands out addresses.
network 1 mixed --subnet 10.41.0.0/16
network 2 mixed --subnet 10.41.0.0/16 --ipam-driver "$PLUGIN"
run 2 m1 mixed
first=$(address 2 m1 mixed)
run 1 m2 mixed --ip "${first%.*}.$((${first##*.} + 1))"
reaches 2 m1 "$(address 1 m2 mixed)"
run 2 m3 mixed
reaches 1 m2 "$(address 2 m3 mixed)"

# Two containers with one MAC address are warned of. Newer versions of docker's command give none to older engines.
for number in 1 2; do
  on $number curl -sf --unix-socket /run/docker.sock -H 'Content-Type: application/json' \
    -d '{"Image": "lab", "MacAddress": "02:00:00:00:00:07", "HostConfig": {"NetworkMode": "web"}, "NetworkingConfig":
      {"EndpointsConfig": {"web": {"IPAMConfig": {"IPv4Address": "10.40.0.3'$number'"}}}}}' \
    "http://docker/v1.41/containers/create?name=twin$number" >/dev/null
  d $number start "twin$number" >/dev/null
done
warns() { report "$1" | jq -r '.warnings[].what' | grep -F '02:00:00:00:00:07' | grep "host$2"; }
wait_for 5 warns 1 2
wait_for 5 warns 2 1

# The same address on another host.
d 1 rm -f c1 >/dev/null
# News of the removal may still be on its way; a refused container keeps its name.
take_over() { d 3 rm -f c3 >/dev/null 2>&1; run 3 c3 web --ip 10.40.0.10; }
wait_for 2 take_over
reaches 2 c2 10.40.0.10 || fail "not reachable after a move"
