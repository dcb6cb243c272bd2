#!/usr/bin/env bash
# A service with data is served by the host that served it first. Copies start and stand by, until one
# command moves its names, its published port and its place in the catalog.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/catalog.sh"
. "$LIB/owners.sh"
. "$LIB/policy.sh"
trust_underlay

shop() { on "$1" "$TOOLS/conda/bin/docker-compose" --progress quiet -p shop -f "$WORK/compose.yaml" "${@:2}"; } # N ARGS...
db_on() { address "$1" shop-db-1 app; } # N

mesh_up 3 WEAVE_PUBLISH_PORTS=8080
local_network 3 app 10.82
for number in 1 2 3; do run $number client app; done
cat >"$WORK/compose.yaml" <<END
services:
  api: {image: lab, stop_grace_period: 0s, depends_on: [db]}
  db: {image: lab, stop_grace_period: 0s, volumes: ["data:/data"]}
volumes: {data: {}}
networks: {default: {external: true, name: app}}
END

scenario 'a copy starts and stands by, and its clients use the real one'
shop 1 up -d db
wait_for 10 name_leads_to db "$(db_on 1)" 2
shop 2 up -d api
wait_for 10 shows_standby 3 shop/db@host2
for name in db db.app db.weave.local shop-db-1; do
  assert_eq "$(lookup 2 shop-api-1 $name)" "$(db_on 1)" "the address of $name"
done
assert_eq "$(weave 3 dns-lookup shop/db)" "$(db_on 1)" 'the address of the service'
assert_eq "$(weave 3 dns-lookup shop/db@host2)" "$(db_on 2)" 'the address of the copy'
traced() { { weave 2 trace shop/api "$1:1" 2>&1 || true; } | sed -n "s|.* $1 has ||p"; } # TARGET
assert_eq "$(traced shop/db)" "$(db_on 1)" 'the traced address of the service'
assert_eq "$(traced shop/db@host2)" "$(db_on 2)" 'the traced address of the copy'
name_leads_to "$(d 2 ps -qf name=shop-db-1)" "$(db_on 2)" 3 || fail 'the copy does not resolve by its ID'
wait_for 10 has_warning 2 name-lost 'container shop-db-1 (volume shop_data) on host2 stands by'
weave 2 status --check >/dev/null
assert_report_matches_schema 2

scenario 'a backup is an outage, and gives the copy nothing'
shop 1 down
wait_for 10 is_unresolved db 1 2 3
wait_for 10 has_warning 2 name-lost 'nothing can serve it'
assert_refused 'clients last used the data on host1' weave 2 status --check
assert_refused 'only stands by' weave 2 trace client db
assert_refused 'weave dns-add shop/db@host3' shop 3 up -d db
shop 2 restart db
shop 1 up -d db
wait_for 10 name_leads_to db "$(db_on 1)" 1 2 3

scenario 'one command on any host moves it'
assert_refused 'shop/db@host1, shop/db@host2' weave 3 dns-add shop/db
assert_refused 'did you mean shop/db' weave 3 dns-add db@host2
assert_refused 'no host is called' weave 3 dns-add shop/db@host9
assert_refused 'still runs' weave 3 dns-remove shop/db
assert_eq "$(weave 3 dns-add shop/db@host2)" 'changed: gave db, shop-db-1 to shop/db on host2' 'the output'
for name in db shop-db-1; do wait_for 10 name_leads_to $name "$(db_on 2)" 1 2 3; done
wait_for 10 shows_standby 3 shop/db@host1
assert_eq "$(weave 3 dns-add shop/db@host2 --json | jq .changed)" false 'the change by a second command'

scenario 'a name that was given to a service follows it'
weave 1 dns-add shop/db -h primary >/dev/null
shop 2 up -d --force-recreate db
wait_for 10 name_leads_to primary "$(db_on 2)" 1 2 3
weave 3 dns-remove shop/db -h primary >/dev/null
wait_for 10 is_unresolved primary 1 2 3

scenario 'a free name goes to new data, and not to data that has stood by'
shop 2 down
wait_for 10 weave 3 dns-remove shop/db
shop 3 up -d db
wait_for 10 name_leads_to db "$(db_on 3)" 1 2 3

scenario 'neither a name that was typed, nor a rename, nor a connection takes it'
on 1 mkdir /var/lib/index
run 1 search app -v /var/lib/index:/index
search=$(address 1 search app)
wait_for 10 name_leads_to search "$search" 2
assert_refused 'belongs to container search (directory /var/lib/index) on host1' run 2 search app
assert_refused 'label works.weave.replicas' run 2 unsure app --label works.weave.replicas=perhaps
d 2 rm search >/dev/null
run 2 trial app -v trial:/index
d 2 rename trial search
run 3 search bridge -v search:/index
d 3 network connect app search
for number in 2 3; do wait_for 10 shows_standby 1 search@host$number; done
name_leads_to search "$search" 1 2 3 || fail 'a namesake has clients'

scenario 'the services of different projects do not compete, and each gets its own'
run 1 blog-db-1 app --network-alias db -v blog:/data $(member_of blog/db)
run 2 writer app $(member_of blog/writer)
wait_for 10 prints "$(address 1 blog-db-1 app)" lookup 2 writer db
run 2 cashier app $(member_of shop/cashier)
prints "$(db_on 3)" lookup 2 cashier db || fail "shop's client has another database"

scenario 'replicas share a name'
for number in 1 2; do run $number cache app -v cache:/data --label works.weave.replicas=true; done
wait_for 10 name_leads_to cache "$(address 1 cache app) $(address 2 cache app)" 3

scenario 'the published port and the catalog follow the name'
wiki() { # N
  d "$1" run -d --name wiki --network web -v wiki:/data --label site.listed=true --label works.weave.publish=8080:80 lab answer 0 >/dev/null
}
in_catalog() { api 1 /containers/json | jq -r '.[].NetworkSettings.Networks.web.IPAddress'; }
at_port() { on 3 python3 -S "$CLIENTS/client.py" count "$UNDERLAY.1" 8080 12 | awk '{print $2}'; }
served_by() { prints "$(address "$1" wiki web)" in_catalog && prints "$(address "$1" wiki web)" at_port; } # N
for number in 1 2; do network $number web --subnet 10.83.0.0/16 -o "$CATALOG=site." --ipam-driver "$PLUGIN"; done
wiki 1
wait_for 20 served_by 1
assert_refused 'weave dns-add wiki@host2' wiki 2
assert_refused 'would get no clients' d 2 run -d --name other --hostname wiki --network web --label site.listed=true lab
weave 2 dns-add wiki@host2 >/dev/null
d 2 start wiki >/dev/null
recovers 10 served_by 2
wait_for 10 eval "weave 3 status | matches -E '^wiki +1/2'"
weave 1 dns-add wiki >/dev/null
recovers 10 served_by 1
