#!/usr/bin/env bash
# An upgrade from an early version stops if containers would lose their name, their clients or their next
# start. If it is forced, they keep running, and the status reports them.
. "$(dirname "$0")/common.sh"

start_site() { # N PROJECT
  run "$1" "$2" web --label "com.docker.compose.project=$2" --label com.docker.compose.service=web \
    --label traefik.enable=true --label 'traefik.http.routers.web.rule=Host(`shop.example`)'
}

WEAVE_PASSWORD=secret-password PROGRAM=$OLD launch_up 2
local_network 2 web 10.50 -o "$CATALOG=traefik."
for number in 1 2; do
  run $number db weave -v data:/data
  run $number stateless weave
done
run 1 client weave
run 1 mistyped weave --label io.weave.allow=none
start_site 2 shop
# The catalog ranks containers by their start time in seconds.
pause 1
start_site 1 staging
wait_for 20 eval '[[ $(lookup 1 client db.weave.local | wc -l) == 2 ]]'
wait_for 20 prints 'shop staging' listed 1

scenario 'the launch names them, and changes nothing'
assert_stops 1 'clients-lost:staging host-cut-off:version name-lost:db start-refused:mistyped'
assert_eq "$(lookup 1 client db)" "$(address 1 db weave)" "the client's database"

scenario 'stopping the previous version does not get around that'
quietly weave 1 stop
assert_eq "$(findings 1)" "start-refused:mistyped unchecked:$PLUGIN" findings

scenario 'nor does removing it'
remove_plugin 1
assert_eq "$(findings 1)" "unchecked:$PLUGIN" findings
PROGRAM=$OLD quietly launch 1

scenario 'after a forced upgrade, the host that is upgraded first has the name, and all containers run'
for number in 1 2; do upgrade_by_launch $number; done
wait_for 20 prints "$(address 1 db weave)" lookup 1 client db
wait_for 20 has_warning 1 name-lost 'container db (volume data) on host2'
wait_for 20 has_warning 1 start-refused 'container mistyped'
wait_for 20 prints shop listed 1
assert_eq "$(d 1 ps -q | wc -l)" 5 'running containers'
