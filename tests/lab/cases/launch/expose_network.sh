#!/usr/bin/env bash
# `weave expose NETWORK` for each kind of local network, with policy, and across a reboot.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/policy.sh"

host_echoes() { on "$1" python3 -S "$CLIENTS/echo.py" tcp "$2" "$3"; } # N ADDRESS PORT
host_reaches() { host_echoes "$1" "$(weave "$1" dns-lookup "$2")" 80; } # N NAME
project_network() { # N NAME
  network "$1" "$2" -o "works.weave.network=$2" --ipam-driver "$PLUGIN" --subnet 10.90.0.0/16
}

launch_up 2
for number in 1 2; do project_network $number shop; done

scenario "a Compose project's network, without a local container"
host=$(weave 1 expose shop)
assert_eq "$(weave 1 expose shop)" "$host" 'the address exposed again'
server 2 db shop --label "$ALLOW=$host:80"
db=$(address 2 db shop)
wait_for 15 host_reaches 1 db
assert_times_out host_echoes 1 "$db" 81

scenario "other containers on the host do not get in with its address"
run 1 stranger bridge
assert_denied 1 stranger tcp "$db" 80

scenario "another project has the same names and addresses"
project_network 1 blog
run 1 blog-db blog --network-alias db
blog_db=$(address 1 blog-db blog)
wait_for 10 prints "$blog_db" weave 1 dns-lookup db.blog
assert_eq "$(weave 1 dns-lookup db.shop)" "$db" 'the address of a name on a network'
assert_eq "$(weave 1 dns-lookup db)" "$db" 'the address on the exposed network'
assert_refused 'has no address' weave 1 dns-lookup blog-db

scenario "mistakes"
assert_refused 'run `weave hide shop` first' weave 1 expose blog
assert_refused 'nobody has no address' weave 1 dns-lookup nobody
assert_refused 'no network named nowhere' weave 1 expose nowhere
assert_refused 'its driver is bridge' weave 1 expose bridge
assert_refused 'prefix length' weave 1 expose 10.90.0.9
assert_empty weave 1 hide blog

scenario 'a name is quoted in a remedy, and does not reach the terminal raw'
network 1 $'my net\e[31m' --subnet 10.93.0.0/16 -o works.weave.network=odd
assert_refused "docker network connect 'my net"$'\xef\xbf\xbd'"[31m' CONTAINER" weave 1 expose net:10.93.0.0/16
d 1 network rm $'my net\e[31m' >/dev/null

scenario "the default network has one address, however it is named"
assert_eq "$(weave 1 expose weave)" "$(weave 1 expose)" 'the address on the default network'
weave 1 hide weave

scenario "Docker's allocator, with IPv6"
for number in 1 2; do
  network $number ranges --subnet 10.5.0.0/16 --ip-range "10.5.$number.0/24" --gateway 10.5.0.1 \
    --ipv6 --subnet fd00:5::/64
done
server 2 web ranges
read -r first _ < <(weave 2 expose ranges)
assert_eq "$first" 10.5.0.1 'the address of the first host'
knows_first() { weave 1 status endpoints | matches -F 10.5.0.1; }
wait_for 5 knows_first
read -r second _ < <(weave 1 expose ranges)
assert_eq "$second" 10.5.255.254 'the address of the second host'
wait_for 15 host_reaches 1 web
wait_for 15 host_echoes 1 "$(weave 1 dns-lookup --json web | jq -r '.[] | select(contains(":"))')" 80
weave 1 hide ranges

scenario "a network that is confined to its host, and its successor"
for name in old new; do
  network 2 own
  weave 2 expose own
  server 2 $name own
  wait_for 15 host_reaches 2 $name
  d 2 rm -f $name >/dev/null
  d 2 network rm own >/dev/null
done
assert_eq "$(weave 2 hide own | wc -w)" 1 'addresses on a network that was recreated'

scenario "the address outlasts the network and a reboot"
d 1 network rm shop >/dev/null
lab reboot 1
TIMEOUT=5 recovers 60 host_echoes 1 "$db" 80
assert_eq "$(weave 1 hide shop)" "$host" 'the hidden address'
assert_omits ' vethweave' on 1 ip -o link show type veth

# Docker would wait for the removed plugin on each network that is left.
for number in 1 2; do clean_host $number; done
launch_down
