#!/usr/bin/env bash
# Every host lists the services of all hosts, and reports a crash loop, a full subnet and a dead
# host. Replicas, a restart of the daemon and `weave reset` leave no warning.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/addresses.sh"
. "$LIB/outages.sh"

replica() { # N SERVICE [ARGS...]
  run "$1" "$2" shop --label com.docker.compose.project=shop --label "com.docker.compose.service=$2" "${@:3}"
}

mesh_up 4
ipam_network 4 shop --subnet 10.90.0.0/24
replica 1 web
replica 3 web
replica 2 db --hostname db.cluster.local
replica 3 api
replica 4 worker
wait_for 20 has_row 1 'shop/web 2/2 host1, host3 -'
wait_for 20 has_row 1 'shop/db 1/1 host2 -'
wait_for 20 has_row 1 'shop/worker 1/1 host4 -'
wait_for 20 has_row 1 'host2 direct, encrypted .* %'
wait_for 20 is_quiet 1 2 3 4
assert_report_matches_schema 1

# Two services crash from their first start. One is stopped, and the other is repaired.
rm -f "$WORK/repaired"
for name in cache queue; do
  d 2 run -d --name $name --network shop --restart unless-stopped --label com.docker.compose.project=shop \
    --label com.docker.compose.service=$name -v "$WORK:/work" lab sh -c '[ -e /work/repaired ] && exec sleep 3600' >/dev/null
done
for number in 1 2; do
  wait_for 20 warns_first $number 'a service keeps crashing: shop/cache (on host2): exit code 1'
  wait_for 20 has_warning $number service-failing 'a service keeps crashing: shop/queue'
  has_row $number 'shop/cache 0/1 host2 \(crashing\) -' || fail 'the crashing service is not listed'
done
assert_refused 'outage: a service keeps crashing' weave 1 status --check --json
has_metric 2 '^weave_service_crashing_containers\{service="shop/cache"\} 1' || fail 'no metric for the crash loop'
blames_crash() { [[ $(weave 1 trace web cache:80 2>&1) == *'keeps crashing: shop/cache (on host2)'* ]]; }
wait_for 20 blames_crash
assert_refused 'add the network alias db.cluster.local' weave 1 trace web db.cluster.local
d 2 stop cache >/dev/null
wait_for 20 warns_first 1 'a service keeps crashing: shop/queue (on host2)'
touch "$WORK/repaired"
wait_for 60 has_row 1 'shop/queue 1/1 host2 -'
wait_for 20 weave 1 status --check
d 2 rm -f cache queue >/dev/null

# A subnet is reported as full exactly when no container can start, also on a host without it.
ipam_network 2 tiny --subnet 10.91.0.0/29
used=0
while run $((used % 2 + 1)) "filler$used" tiny 2>/dev/null; do used=$((used + 1)); done
wait_for 20 warns_first 3 "no free address: tiny (all $used in use; on host1, host2)"
wait_for 20 has_metric 1 "^weave_network_used_addresses\{network=\"tiny\"\} $used"
d 1 rm -f filler0 >/dev/null
wait_for 20 is_quiet 1 2 3

# Host 4 leaves on purpose, the daemon of host 2 restarts, and then host 3 dies. By the time that
# host 3 is reported, the others would be too.
d 4 rm -f worker >/dev/null
d 4 network rm shop >/dev/null
weave 4 reset --yes
kill_daemon 2
lab poweroff 3
for number in 1 2; do
  wait_for 60 warns_first $number 'host host3 has been unreachable for'
  wait_for 20 warns_first $number 'services that are down: shop/api; services that still run elsewhere: shop/web'
done
wait_for 20 has_row 1 'shop/db 1/1 host2 -'
has_row 1 'shop/api 0/1 host3 \(unreachable\) -' || fail 'the lost service is not listed'
has_metric 1 '^weave_service_lost\{service="shop/api"\} 1' || fail 'no metric for the lost service'
has_metric 1 '^weave_peers\{reachable="false"\} 1' || fail 'the host that has left counts as unreachable'

weave 1 remove --yes host3
wait_for 20 is_quiet 1 2
