#!/usr/bin/env bash
# `weave attach` with every address syntax: across hosts, after container and daemon restarts, and
# cleanup when the container is removed.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$(dirname "$0")/../../lib/launch.sh"
trust_underlay

launch_up 2
for number in 1 2; do plain $number c$number; done

scenario 'a static address, one from a given subnet, and one from the default subnet'
manual1=$(weave 1 attach 10.99.1.1/24 c1) manual2=$(weave 2 attach ip:10.99.1.2/24 c2)
assert_eq "$manual1 $manual2" '10.99.1.1 10.99.1.2'
subnet1=$(weave 1 attach net:10.60.0.0/16 c1) subnet2=$(weave 2 attach net:10.60.0.0/16 c2)
assert_contains "$subnet1" 10.60.
default1=$(weave 1 attach c1) default2=$(weave 2 attach net:default c2)
[[ $default1 != "$subnet1" && $default2 != "$subnet2" ]] || fail 'the same address was returned for two subnets'
for pair in "$manual1 $manual2" "$subnet1 $subnet2" "$default1 $default2"; do
  wait_for 5 reaches 1 c1 "${pair#* }"
  wait_for 5 reaches 2 c2 "${pair% *}"
done
assert_contains "$(d 1 exec c1 /usr/bin/ip route)" '224.0.0.0/4 dev ethwe'

scenario 'attaching is idempotent, accepts several addresses, and `weave ps` lists them all'
assert_eq "$(weave 1 attach net:default c1)" "$default1"
assert_eq "$(weave 1 attach 10.99.1.1/24 net:10.60.0.0/16 c1)" "10.99.1.1 $subnet1"
assert_eq "$(attached 1 c1 | wc -w)" 3 'addresses of c1'
assert_contains "$(attached 1 c1)" "$default1/12"
assert_eq "$(weave 1 attach --json net:default c1 | jq -r '.addresses[0], .changed' | xargs)" "$default1/12 false"

scenario 'invalid requests'
assert_refused "subnet's own" weave 1 attach net:10.60.0.1/16 c1
assert_refused '/30 or larger' weave 1 attach net:10.60.0.0/31 c1
assert_refused 'no container' weave 1 attach nobody
plain 1 c3
assert_refused 'used by' weave 1 attach 10.99.1.1/24 c3
assert_refused 'already used' weave 1 attach 10.99.1.2/24 c3
d 1 run -d --name c4 --network host lab >/dev/null
assert_refused 'weave expose' weave 1 attach c4

scenario 'attached containers can reach containers on the Docker network `weave`'
run 2 c5 weave
wait_for 5 reaches 1 c1 "$(address 2 c5 weave)"

scenario 'attachments survive a daemon crash'
kill_daemon 1
wait_for 15 has_connections 1 1
reaches 2 c2 "$default1"
assert_reachable_again 2 c2 "$default1"
assert_eq "$(attached 1 c1 | wc -w)" 3 'addresses of c1'

scenario 'stopping the container removes the attachment, but its addresses stay reserved for it'
# Match the first column only, because a random MAC address can end with c1.
is_listed() { weave 2 status endpoints | matches '^c1 '; }
is_unlisted() { omits '^c1 ' weave 2 status endpoints; }
wait_for 10 is_listed
d 1 stop -t 3 c1 >/dev/null
wait_for 1 prints '' attached 1 c1
wait_for 5 is_unlisted
new=$(weave 1 attach c3)
[[ $new != "$default1" ]] || fail "the address of a stopped container was reallocated"
d 1 start c1 >/dev/null
assert_eq "$(weave 1 attach c1)" "$default1" 'the address after a restart'
wait_for 5 reaches 2 c2 "$default1"

scenario 'the attachment also ends if the namespace outlives the container'
for command in stop restart; do
  wait_for 10 is_listed
  on 1 ip netns attach held "$(container_pid 1 c1)"
  d 1 $command -t 3 c1 >/dev/null
  wait_for 5 is_unlisted
  d 1 start c1 >/dev/null
  assert_eq "$(weave 1 attach c1)" "$default1" "the address after docker $command"
  wait_for 5 reaches 2 c2 "$default1"
  on 1 ip netns delete held
done

scenario 'external changes to the interface are reverted'
# A renamed interface is assumed to be deliberate: it is left alone and reported in the status.
in_c1() { on 1 nsenter -t "$(container_pid 1 c1)" -n "$@"; }
has_all() {
  reaches 2 c2 "$default1" && [[ $(in_c1 ip route) == *"224.0.0.0/4 dev ethwe"* ]]
}
for taken in 'addr flush dev ethwe' 'route del 224.0.0.0/4' 'link set ethwe down' 'link del ethwe'; do
  in_c1 ip $taken
  wait_for 30 has_all
done
log_contains 1 'restored `weave attach` configuration'
in_c1 ip link set ethwe down
assert_eq "$(weave 1 attach c1)" "$default1" 'the address attached again'
reaches 2 c2 "$default1"
in_c1 ip link set ethwe down
in_c1 ip link set ethwe name mine up
named() { weave 1 status | matches 'interface ethwe'; }
wait_for 30 named
assert_eq "$(weave 1 attach c1)" "$default1" 'the address attached again'
wait_for 5 reaches 2 c2 "$default1"

scenario 'detach one address, several, then all'
weave 1 attach 10.99.1.1/24 c1
within 1 weave 1 detach 10.99.1.1/24 c1
assert_eq "$(attached 1 c1)" "$default1/12"
weave 1 attach 10.99.1.1/24 net:10.60.0.0/16 c1 >/dev/null
weave 1 detach 10.99.1.1/24 net:10.60.0.0/16 c1
assert_eq "$(attached 1 c1)" "$default1/12"
weave 1 detach c1
assert_empty attached 1 c1
assert_omits ethwe d 1 exec c1 /usr/bin/ip -o link
weave 1 detach c1

scenario 'removing a container releases its addresses'
third=$(d 1 inspect -f '{{.Id}}' c3)
assert_contains "$(weave 1 ipam lookup "$third")" "$new"
d 1 rm -f c3 >/dev/null
wait_for 10 prints '' weave 1 ipam lookup "$third"
launch_down
