#!/usr/bin/env bash
# The plugin's IPAM on three standalone hosts: addresses are unique with and without an explicit
# subnet, and gateways, ranges, auxiliary addresses, static addresses and IPv6 are honoured.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/addresses.sh"

mesh_up 3
for number in 1 2 3; do wait_for 8 weave $number prime; done

# Networks with the same subnet form one network across hosts.
ipam_network 3 web --subnet 10.40.0.0/16
for number in 1 2 3; do run_many $number w web 3; done >"$WORK/web"
assert_unique "$WORK/web" 9
assert_eq "$(own_address 1 w1)" "$(address 1 w1 web)/16"
reaches 1 w1 "$(address 2 w1 web)"
reaches 3 w3 "$(address 1 w2 web)"

# Without a subnet, all hosts derive the same one from the name. Different names get different
# subnets.
ipam_network 3 app --ipam-opt works.weave.network=app
ipam_network 3 db --ipam-opt works.weave.network=db
for number in 2 3; do
  assert_eq "$(subnet $number app)" "$(subnet 1 app)" "subnet of app on host$number"
  assert_eq "$(subnet $number db)" "$(subnet 1 db)" "subnet of db on host$number"
done
assert_ne "$(subnet 1 app)" "$(subnet 1 db)" 'subnets of two networks'
[[ $(subnet 1 app) == 10.[456]?.*/20 ]] || fail "subnet outside the spare range: $(subnet 1 app)"
for number in 1 2 3; do run_many $number a app 2; done >"$WORK/app"
assert_unique "$WORK/app" 6
reaches 2 a1 "$(address 3 a2 app)"

# A network without the name option gets a separate subnet.
network 1 lone --ipam-driver "$PLUGIN"
run 1 lone lone
assert_ne "$(subnet 1 lone)" "$(subnet 1 app)" 'subnets of two networks'
[[ -n $(address 1 lone lone) ]] || fail 'the container has no address'

# A static address can be used by only one container.
run 1 chosen web --ip 10.40.200.1
assert_eq "$(address 1 chosen web)" 10.40.200.1
assert_refused "host1" d 2 run --rm --network web --ip 10.40.200.1 lab true
d 1 rm -f chosen >/dev/null
# Retry until the removal has propagated. A container that failed to start still holds its name.
takes_over() { d 2 rm -f chosen >/dev/null 2>&1; run 2 chosen web --ip 10.40.200.1; }
wait_for 5 takes_over
reaches 1 w1 10.40.200.1

# A range, an auxiliary address and a gateway.
ipam_network 3 part --subnet 10.41.0.0/16 --ip-range 10.41.7.0/28 --gateway 10.41.7.1 --aux-address printer=10.41.7.2
for number in 1 2 3; do run_many $number p part 2; done >"$WORK/part"
assert_unique "$WORK/part" 6
awk '{print $2}' "$WORK/part" | while read -r given; do
  [[ $given == 10.41.7.* && $given != 10.41.7.1 && $given != 10.41.7.2 ]] || fail "$given is reserved or out of range, but was allocated"
done
assert_eq "$(d 1 network inspect -f '{{(index .IPAM.Config 0).Gateway}}' part)" 10.41.7.1
assert_refused "10.41.7.2" d 1 run --rm --network part --ip 10.41.7.2 lab true

# IPv6.
ipam_network 2 six --ipv6 --subnet 10.43.0.0/16 --subnet fd00:40::/64
run 1 six web
received=$WORK/advertisements
: >"$received.log"
on 1 nsenter -t "$(container_pid 1 six)" -n tcpdump --immediate-mode -lni any -Q in 'icmp6 and ip6[40] == 136' \
  >"$received" 2>"$received.log" &
wait_for 5 grep -q 'listening on' "$received.log"
d 1 network connect six six
run 2 six six
six() { d "$1" inspect -f '{{.NetworkSettings.Networks.six.GlobalIPv6Address}}' six; }
# A container receives the announcements of others, but not its own, which its kernel would log.
wait_for 5 grep -qF "tgt is $(six 2)," "$received"
! grep -F "tgt is $(six 1)," "$received" || fail "a container received its own announcement"
on 1 pkill -x tcpdump
# Addresses in the upper half of the subnet may be printed without zero compression.
subnet6='^fd00:40:(:|0:0:)'
[[ $(six 1) =~ $subnet6 && $(six 2) =~ $subnet6 ]] || fail "IPv6: $(six 1), $(six 2)"
assert_ne "$(six 1)" "$(six 2)" 'IPv6 addresses'
wait_for 5 d 1 exec six ping -6 -c 1 -W 2 "$(six 2)"
for number in 1 2 3; do no_conflicts $number || fail "$(ipam $number .ipam.conflicts)"; done
