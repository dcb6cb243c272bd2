#!/usr/bin/env bash
# Ways to break a swarm service, and ordinary operations that must raise no alarm. The status is that
# of a worker without tasks.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/day_two.sh"

is_updated() { prints completed d 1 service inspect -f '{{.UpdateStatus.State}}' app; }
set_availability() { d 1 node update --availability "$1" host2; } # AVAILABILITY

deploy_stack() { # STACK SERVICE NETWORK-KEYS
  d 1 stack deploy --resolve-image never -c - "$1" <<YAML
version: "3.8"
services: {$2: {image: lab, networks: {net: {$3}}}}
networks: {net: {external: true}}
YAML
}

app_up

outage 'no node meets the constraint' 'lacks tasks: app \(0 of 2 tasks\): no suitable node' \
  'update app --constraint-add node.hostname==host2; wait_for 30 is_updated; set_availability drain' \
  'set_availability active; update app --constraint-rm node.hostname==host2'

outage 'a release with a missing image' 'lacks tasks: app \(0 of 2 tasks\): its image is missing' \
  'update app --update-parallelism 0 --image localhost:1/missing' \
  'd 1 service rollback -d app'

watch=40 warning 'a failed release while the old tasks serve' 'update .* has failed: app .*a mount has failed' \
  'update app --update-order start-first --mount-add type=bind,src=/missing,dst=/conf' \
  'd 1 service rollback -d app'

probe='fetches 1 client api' watch=20 outage 'tasks that fail after a while' 'keeps crashing: api .*exit code 3' \
  'deploy api "sleep 15; exit 3" --restart-delay 1s' \
  'update api --args idle; wait_for 10 is_all_well; d 1 service rm api'

probe='fetches 1 client agent' outage 'swarm gives up a global service, through a restart of the daemon' \
  'lacks tasks: agent \(0 of 2 tasks\).*exit code' \
  'deploy agent false --mode global --restart-max-attempts 1 --restart-delay 1s
   wait_for 40 check_exits_with 1; kill_daemon 1; holds 15 check_exits_with 1' \
  'd 1 service rm agent'

probe='fetches 1 client forks' watch=15 outage 'a server that forks into the background' 'lacks tasks: forks .*exited with code 0' \
  'deploy forks "$SERVER"' \
  'update forks --replicas 0'

warning 'two stacks with one name' 'several projects: db on network net \(blog/db, wiki/sql\)' \
  'deploy_stack blog db ""; deploy_stack wiki sql "aliases: [db]"' \
  'd 1 stack rm blog wiki'

ordinary 'the first deployment of a slow starter' \
  'deploy slow "sleep 75; $SERVER; exec idle" --health-cmd "ls /www" --health-interval 5s --health-start-period 300s
   wait_for 80 has_running_tasks slow 1' \
  'd 1 service rm slow'

ordinary 'a rolling update' \
  'update app --force --update-delay 10s; wait_for 40 is_updated'

watch=40 ordinary 'scaling to zero, and jobs' \
  'update app --replicas 0
   deploy job true --mode replicated-job
   deploy once true --restart-condition none
   deploy hourly true --restart-delay 1h' \
  'd 1 service rm job once hourly; update app --replicas 2'

watch=40 ordinary 'draining a node with a global service' \
  'deploy logs "exec idle" --mode global; wait_for 20 has_running_tasks logs 2; set_availability drain' \
  'd 1 service rm logs; set_availability active'

warning 'a global service has a mistyped constraint' 'matches no available node: logs' \
  'deploy logs "exec idle" --mode global --constraint node.labels.tier==bakc; pause 20' \
  'd 1 node update --label-add tier=bakc host2; wait_for 30 is_all_well; d 1 service rm logs'

probe='fetches 1 client big' outage 'a reservation exceeds every node' 'lacks tasks: big .*insufficient resources' \
  'deploy big "$SERVER; exec idle" --reserve-memory 4000G' \
  'update big --reserve-memory 8M; wait_for 30 is_all_well; d 1 service rm big'

warning 'the managers lose their quorum' 'finds no swarm leader' \
  'd 1 node promote host2; wait_for 30 d 2 node ls
   on 2 nft "add table ip raft; add chain ip raft out { type filter hook output priority 0; }
     add rule ip raft out tcp sport 2377 drop; add rule ip raft out tcp dport 2377 drop"' \
  'on 2 nft delete table ip raft; wait_for 60 d 1 node demote host2'

day_two_down
