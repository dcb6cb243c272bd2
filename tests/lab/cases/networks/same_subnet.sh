#!/usr/bin/env bash
# Networks with the same subnet but different works.weave.network names are isolated. Without that
# option, a copied subnet does not join networks of different names.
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

scenario 'a copied subnet is refused, on the same host and on another'
start() { d "$1" run --rm --network "$2" lab true; } # N NETWORK
network 1 prod --subnet 10.41.0.0/16
run 1 db prod --ip 10.41.0.10
network 2 test --subnet 10.41.0.0/16
wait_for 10 has_warning 2 network-merged 'network test has the same subnet as network prod on host host1'
assert_refused 'same subnet as network prod on host host1' start 2 test
d 2 network rm test >/dev/null
network 1 test --ipam-driver "$PLUGIN" --subnet 10.41.0.0/16
assert_refused 'same subnet as network prod on this host' start 1 test

scenario 'the network that is in use keeps working, also after a restart of the daemon'
kill_and_replace_daemon 1
start 1 prod
assert_refused 'same subnet as network prod' start 1 test
d 1 network rm test >/dev/null
wait_for 10 has_no_warning 1 network-merged ''

scenario 'a policy in a label of the network is refused'
network 3 labelled --subnet 10.42.0.0/16 --label works.weave.allow=none
assert_refused 'on a Weave Net network, with `--opt`' start 3 labelled
