#!/usr/bin/env bash
# Networks with the same subnet but different works.weave.network names are isolated. So are
# networks with different names in Docker.
. "$(dirname "$0")/../../lib/hosts.sh"

mesh_up 3
network 1 red --subnet 10.40.0.0/16 --opt works.weave.network=red
network 2 red --subnet 10.40.0.0/16 --opt works.weave.network=red
network 3 blue --subnet 10.40.0.0/16 --opt works.weave.network=blue
run 1 red1 red --ip 10.40.0.10
run 3 blue3 blue --ip 10.40.0.10
run 2 red2 red --ip 10.40.0.20
reaches 2 red2 10.40.0.10
run 3 other blue --ip 10.40.0.30
reaches 3 other 10.40.0.10
assert_isolated 2 red2 3 other 10.40.0.30
# Confirm that red2 was reaching red1.
d 1 stop red1 >/dev/null
reaches_not 2 red2 10.40.0.10
reaches 3 other 10.40.0.10

scenario 'a copied subnet joins nothing, on the same host or on another'
start() { d "$1" run --rm --network "$2" lab true; } # N NETWORK
network 1 prod --subnet 10.41.0.0/16
run 1 db prod --ip 10.41.0.10
network 1 test --ipam-driver "$PLUGIN" --subnet 10.41.0.0/16
network 2 test --ipam-driver "$PLUGIN" --subnet 10.41.0.0/16
for number in 1 2; do run $number tester test --ip 10.41.0.2$number; done
wait_for 10 reaches 2 tester 10.41.0.21
for number in 1 2; do assert_isolated $number tester 1 db 10.41.0.10; done
assert_refused 'belongs to the networks' weave 1 expose 10.41.0.200/16

scenario 'the networks keep their segments after a restart of the daemon'
kill_and_replace_daemon 1
assert_reachable_again 2 tester 10.41.0.21
assert_isolated 2 tester 1 db 10.41.0.10

scenario 'an attached address joins the network that has its subnet, whichever comes first'
weave 2 expose 10.41.0.200/16 >/dev/null
wait_for 10 on 2 ping -c 1 -W 2 10.41.0.21
weave 3 expose 10.43.0.200/16 >/dev/null
network 3 later --subnet 10.43.0.0/16 --ip-range 10.43.3.0/24
run 3 late later --ip 10.43.3.10
wait_for 10 on 3 ping -c 1 -W 2 10.43.3.10
for number in 2 3; do weave $number hide "$(on $number ip -o -4 address show | grep -oE '10\.4[13]\.0\.200/16')" >/dev/null; done

scenario 'a policy in a label of the network is refused'
network 3 labelled --subnet 10.42.0.0/16 --label works.weave.allow=none
assert_refused 'on a Weave Net network, with `--opt`' start 3 labelled
