#!/usr/bin/env bash
# A name that leads to data has one owner: a second copy is refused, and an old one that returns gets
# no clients until `weave dns-add` gives it the name back.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/catalog.sh"
trust_underlay

resolved() { d "$1" exec client getent ahostsv4 "$2" | awk '{print $1}' | sort -u | xargs; } # N NAME
leads_to() { # NAME ADDRESSES N...
  local number
  for number in "${@:3}"; do prints "$2" resolved "$number" "$1" || return; done
}
is_unresolved() { # NAME N...
  local number
  for number in "${@:2}"; do d "$number" exec client sh -c "! getent ahostsv4 $1" || return; done
}
database() { run "$1" "$2" app --network-alias db --restart unless-stopped "${@:3}"; } # N NAME ARGS...

mesh_up 3 WEAVE_PUBLISH_PORTS=8080
local_network 3 app 10.82
for number in 1 2 3; do run $number client app --restart always; done

scenario 'a second container with data is refused, and both volumes are named'
database 1 old -v first:/data
wait_for 10 leads_to db "$(address 1 old app)" 2
assert_refused 'container old (volume first) on host1, so container new (volume second)' database 2 new -v second:/data
assert_refused 'the name db already leads to' d 2 start new
assert_refused 'the name old already leads to' run 2 old app -v second:/data
d 2 run --name base --network none lab true
d 2 commit --change 'VOLUME /data' base declares >/dev/null
assert_refused '(directory /run/db)' d 2 run -d --name bound --network app --hostname db -v /run/db:/data declares
assert_refused 'label works.weave.replicas' run 2 unsure app --label works.weave.replicas=perhaps
assert_refused 'the name db already leads to' run 2 qualified app --hostname db.weave.local -v second:/data
assert_refused 'the name db already leads to' database 2 labelled -v second:/data --label works.weave.replicas=true

scenario 'containers without data of their own, neighbours and replicas share a name'
database 1 neighbour -v other:/data
database 2 reader -v second:/data:ro -v /scratch -v /run/db:/config
d 2 volume create -o type=tmpfs -o device=tmpfs volatile >/dev/null
database 2 temporary -v volatile:/data
for number in 1 2; do run $number cache app -v cache:/data --label works.weave.replicas=true; done
wait_for 10 leads_to cache "$(address 1 cache app) $(address 2 cache app)" 3
d 1 rm -f neighbour cache >/dev/null
d 2 rm -f old base bound unsure qualified labelled reader temporary cache >/dev/null

scenario 'a replacement takes the names of a dead host, which does not get them back'
weave 1 dns-add old -h primary
wait_for 10 leads_to primary "$(address 1 old app)" 3
lab poweroff 1
wait_for 60 d 2 start new
weave 2 dns-add new -h primary
new=$(address 2 new app)
wait_for 10 leads_to primary "$new" 2 3
lab poweron 1
wait_for 60 status_shows 3 'container old (volume first) has lost the name db, primary to the newer container new (volume second) on host2'
assert_refused 'weave dns-add old -h db' weave 3 status --check
for name in db db.app primary; do wait_for 10 leads_to $name "$new" 1 2 3; done

scenario 'nor does it while the owner is stopped, or down after a reboot'
d 2 stop -t 0 new >/dev/null
wait_for 10 is_unresolved db 1 3
lab poweroff 2
lab reboot 1
wait_for 60 has_warning 1 name-lost 'container old'
wait_for 10 leads_to old "$(address 1 old app)" 1 3
is_unresolved db 1 3 || fail 'the name has fallen back to its old owner'

scenario 'one command gives a name back'
weave 1 dns-add old -h db
for name in db old; do wait_for 10 leads_to $name "$(address 1 old app)" 1 3; done
weave 1 dns-remove old -h primary
wait_for 10 has_no_warning 1 name-lost 'container old'

scenario 'a container that has started before is not refused'
lab poweron 2
wait_for 60 d 2 start new
wait_for 30 has_warning 2 name-lost 'container new (volume second) has lost the name db'
leads_to db "$(address 1 old app)" 1 2 3 || fail 'the name is shared'

scenario 'a container that has lost its name gets no visitors from a published port or the catalog'
wiki() { # N
  d "$1" run -d --name wiki --network web -v wiki:/data --label site.listed=true --label works.weave.publish=8080:80 lab answer 0 >/dev/null
}
in_catalog() { api 1 /containers/json | jq -r '.[].NetworkSettings.Networks.web.IPAddress'; }
at_port() { on 3 python3 -S "$CLIENTS/client.py" count "$UNDERLAY.1" 8080 12 | awk '{print $2}'; }
served_by() { prints "$(address "$1" wiki web)" in_catalog && prints "$(address "$1" wiki web)" at_port; } # N
for number in 1 2; do network $number web --subnet 10.83.0.0/16 -o "$CATALOG=site." --ipam-driver "$PLUGIN"; done
wiki 1
wait_for 20 served_by 1
d 1 stop -t 0 wiki >/dev/null
wait_for 20 eval 'd 2 rm -f wiki; wiki 2'
d 1 start wiki >/dev/null
wait_for 30 has_warning 1 name-lost 'container wiki'
recovers 10 served_by 2
wait_for 10 eval "weave 3 status | matches -E '^wiki +1/2'"
weave 1 dns-add wiki -h wiki
recovers 10 served_by 1
