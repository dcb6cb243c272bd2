#!/usr/bin/env bash
# The guide's Traefik loses no route when Weave Net is upgraded or stopped, when the password changes,
# or when hosts reboot. A failed host's containers leave.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/catalog.sh"

WEAVE_PASSWORD=the-first-password launch_up 3
proxy_and_sites_up
steady_start shop

scenario 'an upgrade'
other_build "$WORK/next"
for number in 1 2; do
  PROGRAM=$WORK/next launch $number >/dev/null 2>&1
  runs_program $number "$WORK/next" || fail 'the daemon does not run the new version'
  assert_follows 2
  assert_steady
done

scenario 'weave stop'
for number in 1 2; do
  weave $number stop
  pause $STABLE_SECONDS
  PROGRAM=$WORK/next launch $number >/dev/null
  assert_follows 2
  assert_steady
done

scenario 'the hosts get another password in their settings, one after the other'
for number in 2 1 3; do
  lab plugin $number disable -f
  lab plugin $number set WEAVE_PASSWORD=the-second-password
  lab plugin $number enable
  pause $STABLE_SECONDS
done
assert_follows 3
assert_steady

scenario 'weave password --change'
weave 2 password --change --stdin --yes <<<the-third-password
assert_follows 2
assert_steady

scenario "a host's Docker is down for longer than the mesh keeps a previous daemon's records"
on 2 sh -c 'kill -STOP "$(cat /run/docker.pid)"'
kill_and_replace_daemon 2
pause 25
assert_steady
# nsenter has stopped along with dockerd, and passes the signal on.
kill -CONT "$(<"$RUN/host2/dockerd.outer")"

scenario "a site's host stays stopped for longer than the mesh waits for it"
site 2 wiki2 wiki
site 3 wiki3 wiki
wait_for 20 is_served_by wiki wiki2 wiki3
weave 3 stop
wait_for 40 is_served_by wiki wiki2
assert_eq "$(listed 1 -f name=blog | wc -w)" 1 "the stopped host's containers without a replica"
launch 3 >/dev/null
wait_for 20 is_served_by wiki wiki2 wiki3
d 2 rm -f wiki2 >/dev/null
d 3 rm -f wiki3 >/dev/null

scenario "another site's host reboots"
blog=$(app 3 blog)
lab reboot 3
wait_for 30 is_served_by blog "$blog"
assert_steady
steady_stop

# Prints the number of containers in the first list that host 1 gives.
first_list() {
  wait_for 30 on 1 test -S $SOCKET
  api 1 /containers/json | jq length
}
assert_both_sites() {
  wait_for 30 is_served_by shop "$(app 2 shop)"
  wait_for 10 is_served_by blog "$blog"
}

scenario "after the proxy's host reboots, its first list is complete"
lab reboot 1
assert_eq "$(first_list)" 2 'containers in the first list'
assert_both_sites

scenario "so it is after that host's Docker restarts, and starts its own site again"
site_image 1
site 1 local local --restart always
wait_for 20 is_served_by local local
lab dockerd 1 stop
# The request arrives while Docker is still starting its containers.
{ until api 1 /containers/json; do pause 0.05; done; } >"$WORK/first" &
list=$!
lab dockerd 1 start
wait_for 30 test -s "$WORK/first"
wait $list
assert_eq "$(jq length "$WORK/first")" 3 'containers in the first list'
d 1 rm -f local >/dev/null
assert_both_sites

scenario 'so it is if that host is the first to return from a power cut'
for number in 1 2 3; do lab poweroff $number; done
lab poweron 1
first_list >"$WORK/first" &
list=$!
wait_for 10 status_shows 1 'web (loading)'
for number in 2 3; do lab poweron $number; done
wait $list
assert_eq "$(<"$WORK/first")" 2 'containers in the first list'
assert_both_sites

scenario 'a host that has removed the network meanwhile is not waited for'
lab poweroff 1
clean_host 2
lab poweron 1
returned=$SECONDS
assert_eq "$(first_list)" 1 'containers in the first list'
assert_at_most $((SECONDS - returned)) 45 'seconds until the first list'

scenario "a failed host's containers leave, and return with it"
lab cut 3
wait_for 40 prints '' listed 1 -f name=blog
wait_for 10 has_no_route blog
lab heal 3
wait_for 30 is_served_by blog "$blog"

scenario "a removed host's containers leave at once"
removed=$SECONDS
weave 1 remove host3 --yes
wait_for 5 prints '' listed 1 -f name=blog
assert_at_most $((SECONDS - removed)) 20 'seconds until the containers left'

rm "$WORK/next"
for number in 1 2 3; do clean_host $number; done
launch_down
