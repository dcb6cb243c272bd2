#!/usr/bin/env bash
# A name that has led to data leads to no other through a late link, a cloned disk, a dead host or a reboot.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/addresses.sh"
. "$LIB/owners.sh"
trust_underlay

database() { run "$1" "$2" app --network-alias db -v "$2:/data" --restart unless-stopped; } # N NAME

mesh_up 3
ipam_network 3 app --subnet 10.82.0.0/16
for number in 1 2 3; do run $number client app --restart always; done

scenario 'a copy that starts before its link is up yields to the first'
lab unplug 2
database 1 old
old=$(address 1 old app)
wait_for 10 name_leads_to db "$old" 3
database 2 new
wait_for 10 name_leads_to db "$(address 2 new app)" 2
lab heal 2
wait_for 60 name_leads_to db "$old" 1 2 3

scenario 'the name stays with a dead host, also for one that has lost its memory'
lab poweroff 1
lab poweroff 2
rm "$(disk_of 2)/weave/name-owners.json"
lab reboot 3
lab poweron 2
wait_for 60 has_warning 2 name-lost 'belongs to container old (volume old)'
is_unresolved db 2 3 || fail 'the name has moved by itself'

scenario 'a promoted replica keeps the name when the old host returns, even while it is stopped'
weave 3 dns-add new >/dev/null
wait_for 10 name_leads_to db "$(address 2 new app)" 2 3
lab poweroff 2
lab poweron 1
wait_for 60 has_warning 1 name-lost 'container old (volume old) on host1 stands by'
wait_for 40 is_unresolved db 1 3
wait_for 10 name_leads_to old "$(address 1 old app)" 1 3

scenario 'the name of a removed host is free, but not for outdated data'
weave 3 remove --yes host2 >/dev/null
database 3 fresh
wait_for 10 name_leads_to db "$(address 3 fresh app)" 1 3

scenario 'a copy of a disk stands by once it has an identity of its own'
for number in 1 3; do lab poweroff $number; done
disk=$(disk_of 1)
rm -rf "${disk:?}"
cp -a "$(disk_of 3)" "$disk"
lab poweron 3
wait_for 60 weave 3 dns-lookup db
expect_exit 1 'exit status: 1'
lab poweron 1
# Once the status reports the former host1 as missing, two hosts have that name, and it shows the ID.
wait_for 60 shows_standby 3 'fresh@(host1|[0-9a-f]{10})'
stays 2 name_leads_to db "$(address 3 fresh app)" 3
assert_eq "$(d 1 ps -q -f name=fresh | wc -l)" 1 'running copies'
