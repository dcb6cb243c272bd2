#!/usr/bin/env bash
# After a takeover, new containers do not get the addresses of the absent host's containers. A voter
# with a full disk does not end the lease of a healthy host, and is named when it is needed.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/addresses.sh"

lab_up 3
on 2 mount -t tmpfs -o size=2m,mode=700 tmpfs /var/lib/weave
plugin_up 3 IPALLOC_TAKEOVER_AFTER=12s
for number in 1 2 3; do wait_for 8 weave $number prime; done

scenario 'a takeover'
# The host with the lowest addresses is cut off. The others have yet to use the subnet.
for number in 1 2 3; do
  [[ $(weave $number ipam allocate probe 10.91.0.0/24) != 10.91.0.1/24 ]] || absent=$number
done
others=$(tr -d "$absent" <<<'1 2 3')
ipam_network 3 web --subnet 10.90.0.0/24
run_many "$absent" old web 2 >"$WORK/addresses"
lab cut "$absent"
for number in $others; do wait_for 40 owns_nothing "$number" "$absent"; done
for number in $others; do run_many "$number" new web 2; done >>"$WORK/addresses"
assert_unique "$WORK/addresses" 6
lab heal "$absent"
mesh_ready 3
wait_for 20 d "$absent" run --rm --network web lab true

scenario 'a full disk'
wait_for 10 d 2 run --rm --network web --ip 10.90.0.200 lab true
has_full_disk() { ! weave 2 ipam allocate "a-long-name-that-fills-the-last-block-$RANDOM"; }
on 2 dd if=/dev/zero of=/var/lib/weave/fill bs=4k 2>/dev/null || true
wait_for 30 has_full_disk
lab poweroff 3

# The lease lasts for nine seconds.
is_ready() { [[ $(ipam 1 .ipam.state) == ready ]]; }
pause 12
wait_for 5 is_ready
assert_refused 'host2 cannot write' d 1 run --rm --network web --ip 10.90.0.200 lab true

on 2 rm /var/lib/weave/fill
wait_for 20 d 1 run --rm --network web --ip 10.90.0.200 lab true
