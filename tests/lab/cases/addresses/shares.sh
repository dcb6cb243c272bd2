#!/usr/bin/env bash
# Hosts that cannot reach each other both start containers on a new network with a small --ip-range.
# Only one of them gets a static address, and the other's error names one that works.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/addresses.sh"

knows_both() { owns_something 1 2 && owns_something 2 1; }

mesh_up 2
wait_for 10 weave 1 prime
wait_for 10 knows_both
lab cut 2
for number in 1 2; do wait_for 30 has_lost $number $((3 - number)); done

ipam_network 2 web --ipam-opt works.weave.network=web --subnet 10.90.0.0/24 --ip-range 10.90.0.192/30
for number in 1 2; do run_many $number app web 2; done >"$WORK/shares"
assert_unique "$WORK/shares" 4
for number in 1 2; do no_conflicts $number; done

scenario 'a static address'
refusals=0
for number in 1 2; do
  error=$(d $number run -d --network web --ip 10.90.0.53 lab 2>&1) && continue
  refusals=$((refusals + 1))
  run $number static web --ip "$(grep -oP 'addresses now: \K[0-9.]+' <<<"$error")"
done
assert_eq $refusals 1 'hosts that refused the address'

scenario 'the hosts meet'
lab heal 2
mesh_ready 2
wait_for 10 reaches 1 app1 "$(address 2 app1 web)"
for number in 1 2; do wait_for 10 no_conflicts $number; done
