#!/usr/bin/env bash
# Static addresses can be attached before the IPAM ring is bootstrapped.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$(dirname "$0")/../../lib/launch.sh"

lab_up 1
launch 1 --ipalloc-init consensus=3 --nickname lonely >/dev/null
assert_contains "$(weave 1 status)" 'lonely ('
plain 1 c1
assert_eq "$(within 3 weave 1 attach 10.99.1.1/24 c1)" 10.99.1.1
assert_eq "$(within 3 weave 1 expose 10.99.1.2/24)" 10.99.1.2
wait_for 5 on 1 ping -c 1 -W 2 10.99.1.1
within 2 weave 1 detach 10.99.1.1/24 c1
within 2 weave 1 hide 10.99.1.2/24
assert_empty attached 1 c1

# Dynamic allocation times out, and the error mentions the missing peers.
assert_refused 'expected hosts' on 1 timeout 20 "$WEAVE" attach net:default c1
launch_down
