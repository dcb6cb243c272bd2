#!/usr/bin/env bash
# Hosts that cannot reach each other both start containers on a network with a small --ip-range, and
# get no address twice on networks that they create meanwhile.
# Only one of them gets a static address, and the other's error names one that works.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/addresses.sh"

knows_both() { owns_something 1 2 && owns_something 2 1; }
has_shares() { { lab log 1 && lab log 2; } | matches 'received an IP range.*10\.90\.0\.19'; }

mesh_up 2
wait_for 10 weave 1 prime
wait_for 10 knows_both
ipam_network 2 web --ipam-opt works.weave.network=web --subnet 10.90.0.0/24 --ip-range 10.90.0.192/30
wait_for 10 has_shares
lab cut 2
for number in 1 2; do wait_for 30 has_lost $number $((3 - number)); done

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

scenario 'a new network whose range differs between the hosts'
# The address is in the first half of one range, and in the second half of the other.
ranges=(10.91.0.196/30 10.91.0.192/29)
users=(0 0)
for name in 0 1; do
  for number in 1 2; do
    network $number "new$name" --ipam-driver "$PLUGIN" --ipam-opt "works.weave.network=new$name" \
      --subnet 10.91.0.0/24 --ip-range "${ranges[(number + name) % 2]}"
    if d $number run -d --network "new$name" --ip 10.91.0.196 lab; then users[name]=$((users[name] + 1)); fi
  done
done
assert_eq "${users[*]}" '1 1' 'hosts that granted the address on each network'

scenario 'the hosts meet'
lab heal 2
mesh_ready 2
wait_for 10 reaches 1 app1 "$(address 2 app1 web)"
for number in 1 2; do wait_for 10 no_conflicts $number; done
