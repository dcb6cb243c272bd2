#!/usr/bin/env bash
# Self-test of the lab, using Docker's overlay driver.
. "$(dirname "$0")/../../lib/hosts.sh"

lab_up 3
swarm_make 3
assert_eq "$(on 2 iptables -S FORWARD | sed -n 1p)" "-P FORWARD DROP" "the policy that dockerd sets on fresh hosts"

d 1 network create -d overlay --attachable over >/dev/null
run 1 one over
run 2 two over
there=$(address 1 one over)
wait_for 10 reaches 2 two "$there"
finds() { [[ $(lookup 2 two one) == "$there" ]]; }
wait_for 20 finds

lab cut 2
reaches_not 2 two "$there"
lab heal 2
wait_for 10 reaches 2 two "$there"

lab mtu 1400
assert_eq "$(on 3 cat /sys/class/net/eth0/mtu)" 1400 "mtu"

on 3 sh -c 'echo kept >/var/lib/kept; echo lost >/run/lost'
lab reboot 3
assert_eq "$(on 3 cat /var/lib/kept)" kept "a host's state after a reboot"
on 3 test ! -e /run/lost || fail "a host's /run survives a reboot"

d 1 rm -f one >/dev/null
d 2 rm -f two >/dev/null
# The swarm takes a moment to notice that the network is unused.
wait_for 20 d 1 network rm over
