#!/usr/bin/env bash
# Two hosts use their networks before they meet. Those with different names stay isolated, and one that
# lacks a policy gets the other's.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"
. "$LIB/policy.sh"

lab_up 2
lab plugin all install
network 1 prod --subnet 10.5.0.0/16
network 2 test --subnet 10.5.0.0/16
network 1 shop --subnet 10.7.0.0/16 --ip-range 10.7.1.0/24 -o "$ALLOW=friend:80"
network 2 shop --subnet 10.7.0.0/16 --ip-range 10.7.2.0/24
run 1 db prod --ip 10.5.0.10
run 2 tester test --ip 10.5.0.20
d 2 run -d --name server --network shop --ip 10.7.2.10 lab answer 0 >/dev/null
for name in friend stranger; do run 2 $name shop; done
assert_allowed 2 stranger tcp 10.7.2.10 80

scenario 'the hosts meet'
for number in 1 2; do weave $number connect $UNDERLAY.$((3 - number)) >/dev/null; done
mesh_ready 2
wait_for 10 has_warning 2 policy-differs friend:80
assert_allowed 2 friend tcp 10.7.2.10 80
assert_denied 2 stranger tcp 10.7.2.10 80
run 1 friend shop
assert_allowed 1 friend tcp 10.7.2.10 80
assert_isolated 2 tester 1 db 10.5.0.10
has_no_warning 1 network-merged

scenario 'the policy outlasts a reboot without the other host'
d 2 update --restart always server friend stranger >/dev/null
lab poweroff 1
lab reboot 2
wait_for 30 d 2 exec stranger true
assert_allowed 2 friend tcp 10.7.2.10 80
assert_denied 2 stranger tcp 10.7.2.10 80

scenario 'it follows the other host, which opens its network'
lab poweron 1
mesh_ready 2
d 1 rm -f friend >/dev/null
d 1 network rm shop >/dev/null
network 1 shop --subnet 10.7.0.0/16 --ip-range 10.7.1.0/24 -o "$ALLOW=*"
wait_for 10 has_no_warning 2 policy-differs
assert_allowed 2 stranger tcp 10.7.2.10 80
