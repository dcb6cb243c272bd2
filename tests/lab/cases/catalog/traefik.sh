#!/usr/bin/env bash
# Runs the real Traefik on a catalog, and changes its containers under a steady client.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/catalog.sh"
trust_underlay

launch_up 3
proxy_and_sites_up
wait_for_preferred_transports
shop=$(app 2 shop)
assert_contains "$(weave 1 status)" 'web (2)'
weave 1 status catalog | matches -E "^web +shop.app.1 +host2 +$(address 2 "$shop" web) "
assert_report_matches_schema 1

scenario 'replicas of the same name on two hosts share the requests'
compose_site 3 shop
replica=$(app 3 shop)
wait_for 10 is_served_by shop "$shop" "$replica"
has_no_warning 1 catalog-conflict 'the same name in the catalog' || fail 'replicas count as a collision'

scenario 'a second project cannot take a router from the first'
site 3 copy shop --label com.docker.compose.project=staging --label com.docker.compose.service=app \
  --label 'traefik.http.routers.shop.rule=Host(`staging.example.com`)'
wait_for 10 has_warning 1 catalog-conflict 'already defines traefik.http.routers.shop'
assert_refused 'copy on host3' weave 1 status --check
stays $STABLE_SECONDS is_served_by shop "$shop" "$replica"
d 3 rm -f copy >/dev/null
wait_for 10 has_no_warning 1 catalog-conflict 'already defines'

scenario 'a rolling replacement loses no request'
steady_start shop
replace() { # N OLD NEW OTHER
  local stopping
  site "$1" "$3" shop --health-cmd 'test -e /ready' --health-interval 2s --health-retries 100
  wait_for 20 serves "$3"
  d "$1" exec "$2" touch /linger
  d "$1" stop -t 600 "$2" >/dev/null &
  stopping=$!
  # The steady client takes turns too, so one sample can miss a server.
  wait_for 10 is_served_by shop "${@:3}"
  pause $STABLE_SECONDS
  wait_for 10 is_served_by shop "${@:3}"
  d "$1" exec -d "$2" rm /linger
  wait $stopping
}
serves() { servers shop | matches -w "$1"; } # HOSTNAME
replace 2 "$shop" new2 "$replica"
replace 3 "$replica" new3 new2
assert_steady

scenario 'a crash of either daemon loses no request, and the socket stays open'
file=$(on 1 stat -c '%i %z' $SOCKET)
for number in 1 2; do
  kill_and_replace_daemon $number
  assert_follows 2
  assert_steady
done
assert_eq "$(on 1 stat -c '%i %z' $SOCKET)" "$file" "the socket's file"
steady_stop

scenario 'Traefik takes the exposed port, and follows health and pauses'
d 2 run -d --name wiki --hostname wiki --network web --expose 80 --expose 8080 --label traefik.enable=true \
  --label 'traefik.http.routers.wiki.rule=Host(`wiki.example.com`)' \
  --health-cmd 'test -e /well' --health-interval 1s --health-retries 1 nginx:alpine >/dev/null
wait_for 10 prints wiki listed 1 -f health=unhealthy
has_no_route wiki
d 2 exec wiki touch /well
wait_for 10 is_served_by wiki wiki
# The runtime can fail to freeze a health check that is starting.
wait_for 10 d 2 pause wiki
wait_for 10 has_no_route wiki
d 2 unpause wiki >/dev/null
wait_for 10 is_served_by wiki wiki
d 2 exec wiki rm /well
wait_for 10 has_no_route wiki

for number in 1 2 3; do clean_host $number; done
launch_down
