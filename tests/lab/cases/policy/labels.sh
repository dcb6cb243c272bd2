#!/usr/bin/env bash
# A label protects a container within a host and across hosts, for IPv4 and IPv6, over VXLAN and
# the tunnel. Hosts without policy have no rules.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/policy.sh"
trust_underlay
export COMPARE_TRACE=1

mesh_up 2
for number in 1 2; do network $number web --subnet 10.40.0.0/16 --ipv6 --subnet fd00:40::/64; done
at() { echo "--ip 10.40.0.$1 --ip6 fd00:40::$1"; } # NUMBER
run 1 near web $(at 2) $(member_of shop/api)
run 2 api web $(at 3) $(member_of shop/api)
run 2 other web $(at 4) $(member_of blog/api)
for number in 1 2; do has_no_policy_table $number; done

scenario 'a trace finds a service on another host without a policy, and one address family is enough'
d 1 run -d --init --name ipv4only --network web $(at 6) $(member_of shop/old) lab /usr/bin/socat TCP4-LISTEN:80,fork PIPE >/dev/null
wait_for 15 weave 2 trace shop/api shop/old:80
assert_exit 0 'clients fall back' weave 2 trace shop/api shop/old:80
d 1 rm -f ipv4only >/dev/null

scenario 'flows are visible without a policy, for as long as the command runs'
server 1 open web $(at 5)
weave 1 flows --watch --json >"$WORK/watch" &
wait_for 5 test -s "$WORK/watch"
sees_open_flow() { echoes 2 other tcp 10.40.0.5 80 && has_flow 1 'blog/api open 80/tcp allowed'; }
wait_for 10 sees_open_flow
assert_exit 1 'open has no policy' weave 1 policy suggest
on 1 pkill -f 'weave flows --watch'
wait_for 15 has_no_policy_table 1

scenario 'invalid labels are refused'
assert_refused "invalid label $ALLOW on container bad: expected a port" run 1 bad web $(at 99) --label "$ALLOW=api:http"
assert_refused "$ALLOW: expected" network 1 bad -o "$ALLOW=api 80"

scenario 'a label admits only the service that it names'
# The client `near` has the same project, and `other` has the same service name in another one.
server 1 db web $(at 10) $(member_of shop/db) --label "$ALLOW=shop/api: 80, shop/api:81/UDP, late, 10.40.9.0/24:81"
check() {
  local address
  for address in 10.40.0.10 fd00:40::10; do
    assert_allowed 2 api tcp $address 80
    assert_allowed 2 api udp $address 81 4000
    assert_denied 2 api tcp $address 81
    assert_denied 2 other tcp $address 80
  done
}
check
assert_allowed 1 near tcp 10.40.0.10 80
assert_denied 1 near udp 10.40.0.10 80
assert_denied 1 open tcp 10.40.0.10 80
assert_allowed 1 db tcp 10.40.0.5 80
assert_allowed 1 db udp fd00:40::5 80 4000
mentions_missing_source() { weave 1 status | matches 'no container matches late'; }
wait_for 5 mentions_missing_source
wait_for 5 has_flow 1 'blog/api shop/db 80/tcp denied'
wait_for 5 has_violations 1 denied

scenario 'a client that starts after the server is allowed too'
run 2 late web $(at 20)
assert_allowed 2 late udp 10.40.0.10 80

scenario "a container's address on another network is dropped without a warning"
# Open sockets keep such an address when the container is connected to this network.
run 2 moved bridge
former=$(d 2 inspect -f '{{.NetworkSettings.Networks.bridge.IPAddress}}' moved)
d 2 network connect $(at 7) web moved
assert_denied 2 moved udp 10.40.0.10 80 1 "$former"
wait_for 5 has_violations 2 spoofed
wait_for 10 has_no_warning 2 policy-dropped 'not its own'

# The next daemon inherits the counter, and learns the address from Docker again.
kill_and_replace_daemon 2
wait_for 10 has_violations 2 spoofed
before=$(spoofed_packets 2)
# What is dropped is the ARP request, and the kernel sends no new one in the second after its last.
is_counted_again() {
  assert_denied 2 moved udp 10.40.0.10 80 1 "$former"
  has_changed "$before" spoofed_packets 2
}
wait_for 10 is_counted_again
wait_for 10 has_no_warning 2 policy-dropped 'not its own'
d 2 network disconnect bridge moved
has_no_warning 2 policy-dropped 'not its own'
d 2 rm -f moved >/dev/null

scenario 'a free address needs a label and then matches only subnets'
# That of an endpoint cannot be used.
ADDRESSES=works.weave.addresses
assert_refused "invalid label $ADDRESSES" run 2 bad web $(at 99) --label $ADDRESSES=yes
run 2 router web $(at 6) --label $ADDRESSES=10.40.0.0/20
for name in other router; do
  for address in 10.40.9.1 10.40.0.3; do inside 2 $name ip address add $address/32 dev eth0; done
done
assert_denied 2 other tcp 10.40.0.10 81 1 10.40.9.1
wait_for 5 has_warning 2 policy-dropped 'that other sent from addresses that are not its own (10.40.9.1'
assert_contains "$(weave 2 flows --denied 2>&1)" "in its label $ADDRESSES"
assert_allowed 2 router tcp 10.40.0.10 81 1 10.40.9.1
assert_denied 2 router tcp 10.40.0.10 80 1 10.40.9.1
assert_denied 2 router tcp 10.40.0.10 80 1 10.40.0.3
run 2 guarded web $(at 97) --label $ADDRESSES=10.40.16.0/24 --label works.weave.allow=none
inside 2 guarded ip address add 10.40.16.1/32 dev eth0
assert_exit 4 'policy denies' weave 2 trace other 10.40.16.1:80
d 2 rm -f router guarded >/dev/null
inside 2 other ip address del 10.40.0.3/32 dev eth0

scenario 'a DHCP client needs a label'
printf '%s\n' 'interface eth0' 'start 10.40.8.1' 'end 10.40.8.254' 'lease_file /dev/null' >"$WORK/udhcpd.conf"
inside 1 near busybox udhcpd "$WORK/udhcpd.conf"
gets_lease() { inside 2 "$1" busybox udhcpc -i eth0 -n -q -t 2 -T 3 -s /bin/true; } # CONTAINER
run 2 guest web $(at 8) --label $ADDRESSES=0.0.0.0,10.40.8.0/24
wait_for 10 gets_lease guest
assert_refused 'no lease' gets_lease other
on 1 pkill -f '^busybox udhcpd'
d 2 rm -f guest >/dev/null

scenario 'trace and status explain the verdicts'
assert_exit 0 '`shop/api:80` in the label matches' weave 2 trace api db:80
assert_exit 0 'ping to fd00:40::10: replied' weave 2 trace shop/api fd00:40::10
assert_exit 4 'policy denies' weave 2 trace blog/api shop/db:80
assert_exit 5 'nothing listens' weave 2 trace api 10.40.0.5:82
assert_exit 2 'no container or service named nowhere' weave 2 trace api nowhere:80
assert_exit 2 'running on this host' weave 2 trace db api

for number in 1 2; do
  lab plugin $number disable -f
  lab plugin $number set WEAVE_TRUSTED_SUBNETS=
  lab plugin $number enable
done
wait_for 20 uses_transport 1 2 tunnel
unset COMPARE_TRACE # Each denied trace takes four seconds.
check
assert_exit 1 'flows to shop/db were lost on host1, because the daemon has restarted' weave 2 policy suggest shop

d 1 rm -f db >/dev/null
for number in 1 2; do wait_for 20 has_no_policy_table $number; done

scenario "the network's options apply unless a label overrides them"
network 1 trial --subnet 10.41.0.0/16 -o "$ALLOW=none" -o works.weave.audit=true
run 1 visitor trial
server 1 observed trial --ip 10.41.0.10
server 1 enforced trial --ip 10.41.0.11 --label works.weave.audit=false
assert_allowed 1 visitor tcp 10.41.0.10 80
wait_for 5 has_flow 1 'visitor observed 80/tcp audited'
assert_denied 1 visitor tcp 10.41.0.11 80

scenario 'an idle flow gets the verdict of the recreated server'
d 1 rm -f observed >/dev/null
server 1 observed trial --ip 10.41.0.12 --label "$ALLOW=visitor:80"
wait_for 5 has_flow 1 'visitor observed 80/tcp allowed'
assert_eq "$(recorded_flows 1 | grep -c observed)" 1 'rows of the flow'
