#!/usr/bin/env bash
# A worker reports a swarm service that keeps failing, a container that Docker has given up, and a
# name of two projects. The trace blames only the service that it was asked about.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/policy.sh"
. "$LIB/outages.sh"

trace_says() { weave 2 trace client "$1" >"$WORK/trace" 2>&1 || true; matches -F -- "$2" <"$WORK/trace"; } # NAME TEXT

swarm_up 2
network 1 web --subnet 10.90.0.0/24 --attachable
run 1 blog-db-1 web --network-alias db $(member_of blog/db)
run 2 client web --network-alias db $(member_of wiki/db)
d 1 run -d --name sidecar --network container:blog-db-1 --restart on-failure:1 lab false >/dev/null
# The containers keep the network on both hosts, so that no task races with its removal.
d 1 service create -d --no-resolve-image --name api --network web --restart-delay 1s lab false >/dev/null

wait_for 30 has_warning 2 service-failing 'keeps crashing: api (0 of 1 tasks): exit code 1'
wait_for 30 has_warning 2 service-failing 'given up restarting a service: sidecar (on host1): exit code 1'
wait_for 10 has_warning 2 service-name-shared 'several projects: db on network web (blog/db, wiki/db)'
assert_refused 'keeps crashing' weave 2 status --check
has_metric 2 '^weave_service_outage\{service="api"\} 1' || fail 'no metric for the swarm service'
assert_report_matches_schema 2

wait_for 10 trace_says db 'several projects'
wait_for 10 trace_says sidecar 'given up restarting'
wait_for 10 trace_says other/cache 'no container or service named'

d 1 service scale -d api=0 >/dev/null
d 1 rm sidecar >/dev/null
d 1 kill blog-db-1 >/dev/null
recovers 10 is_quiet 1 2
