#!/usr/bin/env bash
# A static address stays free while its container is down, and each named segment has addresses of
# its own, even if their subnets are the same.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/addresses.sh"

project() { # N NAME
  network "$1" "$2" -o "works.weave.network=$2" --ipam-driver "$PLUGIN" \
    --subnet 10.90.0.0/16 --ipv6 --subnet fd00:90::/64
}
addresses() { # N CONTAINER
  d "$1" inspect -f '{{range .NetworkSettings.Networks}}{{.IPAddress}} {{.GlobalIPv6Address}}{{end}}' "$2"
}
# These are the lowest addresses of the host that owns them, and of any host that receives them.
STATIC='10.90.0.1 fd00:90::1'
run_static() { run "$1" "$2" "$3" --ip "${STATIC% *}" --ip6 "${STATIC#* }"; } # N NAME NETWORK
assert_stays_free() { # N: starts a container without a static address
  run "$1" app shop
  assert_omits '10\.90\.0\.1 |::1$' addresses "$1" app
  d "$1" rm -f app >/dev/null
}

mesh_up 2
for number in 1 2; do project $number shop; done

scenario 'a static address after its container and network were removed, on each host'
for number in 1 2; do
  run_static $number dns shop
  clean_host $number
  project $number shop
  for other in 1 2; do assert_stays_free $other; done
done

scenario 'after a reboot'
run_static 2 dns shop
lab reboot 2
wait_for 30 has_connections 2 1
assert_stays_free 2
wait_for 10 d 2 start dns

scenario 'two projects have the same addresses'
for number in 1 2; do project $number blog; done
run_static 2 blog-dns blog
assert_refused 'already used' d 1 run --rm --network blog --ip 10.90.0.1 lab true
for name in shop blog; do run 1 $name $name; done
assert_eq "$(addresses 1 blog)" "$(addresses 1 shop)" "addresses of the projects' first containers"
for name in shop blog; do reaches 1 $name 10.90.0.1; done
assert_contains "$(weave 1 status ipam)" '10.90.0.0/16 (name:blog)'

scenario 'a container that tries to join both'
# Some Engines refuse, and others leave the second network without a route. Engine 29 also takes the
# network out of the container's configuration again.
d 1 network connect blog shop || true
is_configured=$(d 1 inspect -f '{{if index .NetworkSettings.Networks "blog"}}yes{{end}}' shop)
[[ -z $is_configured ]] || wait_for 10 has_warning 1 network-overlap 'container shop cannot use both blog'
d 1 stop -t 0 shop >/dev/null
[[ -z $is_configured ]] || d 1 network disconnect blog shop
d 1 start shop >/dev/null
wait_for 10 has_no_warning 1 network-overlap 'overlapping subnets'

scenario "the host's address comes from the project's addresses"
read -r exposed _ < <(weave 1 expose shop)
run 1 second blog
assert_eq "$(address 1 second blog)" "$exposed" 'the next address of the other project'
weave 1 hide shop >/dev/null

scenario 'an address from `weave attach`'
ipam_network 2 plain --subnet 10.91.0.0/16
weave 1 attach 10.91.0.1/16 second >/dev/null
weave 1 detach 10.91.0.1/16 second >/dev/null
for number in 1 2; do
  run $number plain plain
  assert_ne "$(address $number plain plain)" 10.91.0.1 'the first address on the network'
done

scenario 'after the loss of the IPAM journal'
d 2 plugin disable -f "$PLUGIN" >/dev/null
on 2 rm -rf /var/lib/weave/ipam
d 2 plugin enable "$PLUGIN" >/dev/null
wait_for 15 has_connections 2 1
wait_for 30 nothing_lost 1
for name in dns blog-dns; do
  wait_for 10 d 2 restart -t 0 $name
  assert_eq "$(addresses 2 $name)" "$STATIC" "addresses of $name"
done
for name in shop blog; do
  assert_contains "$(weave 2 status ipam)" "10.90.0.0/16 (name:$name)"
  wait_for 10 reaches 1 $name 10.90.0.1
done
for number in 1 2; do wait_for 15 no_conflicts $number; done
