#!/usr/bin/env bash
# Networks of the previous version keep their segments, even merged ones, and new namesakes join them.
. "$(dirname "$0")/common.sh"

lab_up 3
for number in 1 2 3; do WEAVE_PASSWORD=secret-password PROGRAM=$OLD quietly launch $number; done
network 1 left --subnet 10.5.0.0/16 --ip-range 10.5.1.0/24
network 2 right --subnet 10.5.0.0/16 --ip-range 10.5.2.0/24
network 1 shop --subnet 10.7.0.0/16 --ip-range 10.7.1.0/24 -o "$ALLOW=friend:80"
network 2 shop --subnet 10.7.0.0/16 --ip-range 10.7.2.0/24
run 1 left left --ip 10.5.1.10
run 2 right right --ip 10.5.2.10
run 1 friend shop
run 1 stranger shop
d 2 run -d --name server --network shop --ip 10.7.2.10 lab answer 0 >/dev/null
for number in 2 3; do quietly weave $number connect $UNDERLAY.1; done
mesh_ready 3
wait_for 20 reaches 1 left 10.5.2.10

scenario 'a launch stops at a network that would get the policy of another host'
wait_for 20 has_warning 2 policy-differs
assert_stops 2 clients-lost:shop
upgrade_by_launch 3
for number in 2 1; do FORCE=--force upgrade_by_launch $number; done
wait_for 20 has_warning 2 policy-differs 'applies that of the other hosts'
assert_allowed 1 friend tcp 10.7.2.10 80
assert_denied 1 stranger tcp 10.7.2.10 80

scenario 'merged networks keep working, and only a namesake joins them'
assert_reachable_again 1 left 10.5.2.10
network 3 left --subnet 10.5.0.0/16 --ip-range 10.5.3.0/24
run 3 left left
wait_for 20 reaches 3 left 10.5.1.10
d 3 rm -f left >/dev/null
d 3 network rm left >/dev/null
network 3 other --subnet 10.5.0.0/16 --ip-range 10.5.3.0/24
run 3 other other
assert_isolated 3 other 1 left 10.5.1.10
