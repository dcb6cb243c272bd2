#!/usr/bin/env bash
# Networks with the same subnet but different works.weave.network names are isolated.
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
