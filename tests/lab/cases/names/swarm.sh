#!/usr/bin/env bash
# On a swarm network, a task has its reverse name before it is healthy. Once the weaveDNS server is enabled, it
# resolves tasks and attached containers on all hosts too.
. "$(dirname "$0")/../../lib/names.sh"

swarm_up 2
assert_refused 'WEAVE_DNS is not set to auto or true' weave 1 dns-args
assert_omits . on 1 ss -lunH 'sport = :53'
network 1 web --attachable
run 1 c1 web
run 2 c2 web
wait_for 5 prints "$(address 1 c1 web)" resolves 2 c2 c1

# Docker has no name for a task until it is healthy.
d 1 service create -d --no-resolve-image --name early --network web --constraint node.hostname==host1 \
  --health-cmd false --health-interval 1h lab >/dev/null
confirms_task() {
  local name address
  name=$(d 1 ps -f name=early --format '{{.Names}}') && address=$(address 1 "$name" web) &&
    prints "NOERROR $name.web." reverse_in 2 c2 127.0.0.11 "$address" && prints "$address" resolves 2 c2 "$name.web"
}
wait_for 30 confirms_task
d 1 service rm early >/dev/null

for number in 1 2; do
  lab plugin $number disable -f
  lab plugin $number set WEAVE_DNS=true
  lab plugin $number enable
done
mesh_ready 2
for number in 1 2; do wait_for 10 dns_serves $number; done
assert_eq "$(weave 1 dns-args)" "--dns=172.17.0.1 --dns=$UNDERLAY.254 --dns-search=weave.local --dns-option=ndots:1"

# One container predates weaveDNS, and the other uses it.
dns_run 2 asker web
one=$(address 1 c1 web)
wait_for 10 prints "NOERROR $one" dns_query_in 2 asker c1.weave.local
wait_for 3 prints "$one" resolves 2 asker c1.weave.local
wait_for 5 prints "$one" resolves 2 asker c1
reaches 2 asker "$one"

# A service resolves to its virtual IP, and the server also knows its tasks.
d 1 service create -d --no-resolve-image --name shop --network web --mode global lab >/dev/null
wait_for 60 has_running_tasks shop 2
tasks() { lookup 2 asker tasks.shop | paste -sd' '; }
wait_for 10 eval '[[ $(tasks | wc -w) == 2 ]]'
vip=$(d 1 service inspect -f '{{range .Endpoint.VirtualIPs}}{{.Addr}} {{end}}' shop | cut -d/ -f1)
assert_eq "$(resolves 2 asker shop)" "$vip" 'the address of the service'
task=$(d 1 inspect -f '{{.Name}}' "$(task_container 1 shop)")
# While neither task is ready, both are listed, and then for a moment only the one that is first.
wait_for 10 eval "tasks | matches -wF $(address 1 "$(task_container 1 shop)" web)"
wait_for 5 prints "NOERROR $(address 1 "$(task_container 1 shop)" web)" dns_query_in 2 asker "${task#/}.weave.local"
d 1 service rm shop >/dev/null
wait_for 20 prints NXDOMAIN dns_query_in 2 asker "${task#/}.weave.local"

# Containers on another network cannot resolve these names. (Docker may mistake a name consisting of
# hexadecimal digits for an ID.)
network 1 store --attachable
dns_run 2 other store
wait_for 5 prints "NOERROR $(address 2 other store)" dns_query_in 2 other other.weave.local
prints NXDOMAIN dns_query_in 2 other c1.weave.local
d 1 rm -f c1 >/dev/null
wait_for 3 prints NXDOMAIN dns_query_in 2 asker c1.weave.local
