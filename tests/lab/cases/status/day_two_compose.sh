#!/usr/bin/env bash
# Ways to break the services of a Compose project, and ordinary operations that must raise no alarm.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/day_two.sh"

command_of() { echo "command: [sh, -c, \"$1\"]"; } # SCRIPT
is_in_state() { prints "$3" d "$1" inspect -f '{{.State.Status}}' "$2"; } # N CONTAINER STATE
has_exited() { wait_for 20 is_in_state 2 shop-api-1 exited; }
trace_says() { [[ $(weave 1 trace shop/web "$1:8080" 2>&1) == *"$2"* ]]; } # NAME TEXT

# Leaves the serving to a sidecar of `api`.
with_sidecar() { # SCRIPT
  up 2 api 'command: idle'
  up 2 proxy "image: lab, network_mode: 'container:shop-api-1', restart: always, $(command_of "$1")"
}

# The verdict that the row checks afterwards is that of the new daemon.
restart_daemon_during_outage() {
  wait_for 60 check_exits_with 1
  kill_daemon 2
  holds 15 check_exits_with 1
}

shop_up

outage 'a failing health check' 'fails its health check: shop/api \(on host2\)' \
  'up 2 api "healthcheck: {test: cat /www/index.html, interval: 3s, retries: 2}"
   wait_for 10 d 2 exec shop-api-1 mv /www/index.html /tmp' \
  'up 2 api'

outage 'a paused database' 'is paused: shop/db \(on host1\).*docker unpause shop-db-1' \
  'd 1 pause shop-db-1' \
  'd 1 unpause shop-db-1'

outage 'out of memory without a restart policy' 'has failed.*shop/api \(on host2\): out of memory' \
  'up 2 api "restart: \"no\", mem_limit: 16m, memswap_limit: 16m"
   ends_with 2 shop-api-1 "exec dd if=/dev/zero of=/dev/null bs=64M count=1"' \
  'up 2 api'

outage 'a server that listens on loopback' 'does not listen.*shop/web \(on host1\): port 8080' \
  'up 1 web "$(command_of "exec httpd -f -p 127.0.0.1:8080")"' \
  'up 1 web'

outage 'a network that was pruned during a stop' 'cannot start: shop/api \(on host2\).*network is missing' \
  'compose 2 stop; d 2 network prune -f; assert_refused "not found" d 2 start shop-api-1' \
  'up 2 api'

outage 'a release with a wrong command' 'cannot start: shop/api \(on host2\).*executable file not found' \
  'assert_refused "not found" up 2 api "command: serve"' \
  'up 2 api'

outage 'a slow crash loop, through a restart of the daemon' 'keeps crashing: shop/api \(on host2\): exit code 3' \
  'up 2 api "$(command_of "sleep 33; exit 3")"; restart_daemon_during_outage' \
  'up 2 api'

outage 'Docker gives up, through a restart of the daemon' 'given up.*shop/api \(on host2\): exit code 1' \
  'up 2 api "restart: \"on-failure:4\", command: [\"false\"]"; has_exited; restart_daemon_during_outage' \
  'up 2 api'

outage 'a crashing sidecar' 'keeps crashing: shop/proxy \(on host2\)' \
  'with_sidecar "sleep 2; exit 1"; wait_for 20 trace_says proxy "keeps crashing: shop/proxy"' \
  'd 2 rm -f shop-proxy-1; up 2 api'

outage 'a sidecar whose owner has restarted' 'lost the network.*shop/proxy.*docker restart shop-proxy-1' \
  'with_sidecar "$SERVER; exec idle"; d 2 restart shop-api-1' \
  'd 2 restart shop-proxy-1; wait_for 20 is_all_well; d 2 rm -f shop-proxy-1; up 2 api'

outage 'a reboot without a restart policy' 'has failed.*shop/api \(on host2\).*docker start shop-api-1' \
  'up 2 api "restart: \"no\""; lab reboot 2' \
  'd 2 start shop-api-1; wait_for 20 is_all_well; up 2 api'

# The service is quick to stop, and the other container keeps the daemon running for a while. The
# status ignores a container in its first seconds, and the previous row has just recreated this one.
outage 'an orderly shutdown' 'host2.*services that are down: shop/api' \
  'pause 6; wait_for 20 is_all_well
   d 2 run -d --rm --stop-timeout 8 --network none lab sleep 3600; lab dockerd 2 stop
   wait_for 20 trace_says api "only on unreachable hosts: host2"' \
  'lab dockerd 2 start'

observer=1 ordinary 'moving a service' \
  'up 3 api; compose 2 stop api' \
  'up 2 api; compose 3 down'

watch=65 ordinary 'a worker that recycles itself' \
  'up 2 worker "image: lab, restart: always, command: sleep 15"' \
  'd 2 rm -f shop-worker-1'

ordinary 'a blue-green switch with compose down' \
  'project=green compose 2 up -d; pause 5; compose 1 down; compose 2 down; wait_for 10 is_published 1 2 3' \
  'project=green compose 2 down; up 1 web; up 1 db; up 2 api'

ordinary 'one-off jobs, which succeed or fail' \
  'compose 2 run -d --name check api false
   d 2 run -d --name script --network shop_default lab false
   up 2 migrate "image: lab, command: sleep 3"' \
  'd 2 rm -f check script shop-migrate-1'

ordinary 'restarts by hand, and a snapshot' \
  'for _ in 1 2 3 4; do compose 2 restart api; done; d 2 commit shop-api-1'

outage 'a mount that is gone at a restart' 'cannot start: shop/api \(on host2\).*a mount has failed' \
  'on 2 mkdir /run/conf; up 2 api "volumes: [{type: bind, source: /run/conf, target: /conf, bind: {create_host_path: false}}]"
   on 2 rmdir /run/conf; assert_refused /run/conf d 2 restart shop-api-1' \
  'up 2 api'

ordinary 'stopping a worker that exits with an error' \
  'up 2 worker "image: lab, $(command_of "quit() { exit 1; }; trap quit TERM; sleep 3600 & wait")"
   wait_for 20 has_row 3 "shop/worker 1/1 host2 -"; d 2 stop shop-worker-1' \
  'd 2 rm -f shop-worker-1'

# The stranger knocks first while the only allowed client is down.
watch=25 ordinary 'a scan during the maintenance of a client' \
  'compose 2 stop api; pause 10
   d 2 run -d --name scanner --network shop_default lab sh -c "while :; do timeout 2 socat -u /dev/null TCP4:db:8080; done"' \
  'd 2 rm -f scanner; up 2 api'

day_two_down
