#!/usr/bin/env bash
# Follows docs/guides/production.md with the real Traefik, Prometheus and PostgreSQL, under a steady
# stream of HTTPS requests. Only the death of a node may lose any.
export PLUGIN=weave:latest
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/production.sh"
. "$LIB/registry.sh"
template=image
document=$REPO/docs/guides/production.md

export CERTIFICATE=$WORK/cert.pem
# At a higher rate, the requests pile up on a busy machine until PostgreSQL refuses connections.
export INTERVAL=0.2
weave() { on "$1" timeout 60 /run/weave/bin/weave "${@:2}"; }

# The lab's Docker has no buildx, which `--push` needs.
typed() { # N COMMAND
  local command=$2 build='^docker build --push -t ([^ ]+)'
  [[ ! $command =~ $build ]] || command="${command/ --push/} && docker push ${BASH_REMATCH[1]}"
  typed_in_production "$1" "$command"
}
readme_runner=typed

get() { # SITE N
  router curl -fsS --noproxy '*' --max-time 10 --cacert "$CERTIFICATE" --resolve "$1.example.com:443:$UNDERLAY.$2" "https://$1.example.com"
}
count_commands() { # HEADING
  local prompt
  readme_commands "$1" | while read -r prompt _; do readme_hosts "$prompt"; done | wc -w
}
host_of() { d 1 service ps -f desired-state=running --format '{{.Node}}' "$1" | sed -n '1s/host//p'; } # SERVICE
is_idle() { prints '' d "$1" ps -q; } # N
runs_replicas() { [[ $(d 2 service ps -f desired-state=running --format '{{.CurrentState}}' shop_api | grep -c ^Running) == 2 ]]; }

# Ends a step that may lose requests, once both replicas serve again.
report_losses() { # WHAT
  recovers 60 serves_version 2 2
  leave
  awk -v what="$1" '$2 != "ok" {lost++; if (!first || $1 < first) first = $1; if ($1 > last) last = $1}
    END {printf "figure: %s lost %d of %d requests, within %.1f s\n", what, lost, NR, last - first}' "$requests"
}

prefer_engine 28
lab_up 3
# A bridge otherwise takes the address of one of its ports, which a dead host takes along.
router ip link set br0 address 02:00:00:00:77:fe
registry_up
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=example.com \
  -addext 'subjectAltName=DNS:*.example.com' -keyout "$WORK/key.pem" -out "$CERTIFICATE" 2>/dev/null
for number in 1 2 3; do
  on $number sh -c "echo $UNDERLAY.1 host1 >>/etc/hosts"
  on $number cp -r "$REPO/examples" /run/
  shop_images $number
  program_image $number traefik:v3.7 "$TOOLS/conda/bin/traefik"
done
prometheus_image 1
d 1 create --name base lab >/dev/null
d 1 commit --change 'ENTRYPOINT ["/usr/bin/socat"]' base alpine/socat >/dev/null
d 1 rm base >/dev/null
on 1 cp "$WORK"/{cert,key}.pem /run/examples/production/edge/

scenario 'ten commands deploy the site'
assert_at_most "$(count_commands 'Deploy the stacks')" 10 'commands on three nodes'
readme_follow 'Deploy the stacks' >/dev/null
for number in 1 2 3; do wait_for 30 get shop $number; done
assert_eq "$(router curl -s --noproxy '*' -o /dev/null -w '%{redirect_url}' -H 'Host: shop.example.com' $UNDERLAY.2)" https://shop.example.com/
for number in 1 2 3; do wait_for 30 status_shows $number 'No host reports a problem'; done

scenario 'a second customer has its own name and database'
visit 60 1 2 3
readme_follow 'Add a second customer' >/dev/null
wait_for 30 get blog 1
assert_at_most "$(get blog 1 | awk '{print $NF}')" 10 "the visits of the second customer"
assert_all_served 'a second customer'
assert_eq "$(awk '{print $6}' "$requests" | sort -u | wc -l)" 2 'the containers that have served the site'
weave 1 status --check

scenario 'the policies deny everything else'
api=$(host_of shop_api)
assert_exit 4 denied weave "$api" trace shop/api blog/api:8080
assert_exit 4 denied weave "$api" trace shop/api $UNDERLAY.254:443
d 1 service update -d --label-rm works.weave.allow blog_api >/dev/null
wait_for 10 prints 4 eval 'weave "$(host_of edge_traefik)" trace edge/traefik blog/api:8080 >/dev/null 2>&1; echo $?'
assert_exit 4 denied weave "$api" trace shop/api blog/api:8080
d 1 stack rm blog >/dev/null

scenario 'monitoring, a backup and a developer restart nothing'
database=$(task_container 3 shop_db)
visit 60 1 2 3
readme_follow 'Add monitoring' >/dev/null
wait_for 90 prints '2 shop_api:up, 3 weave:up' scraped_targets
assert_eq "$(ask_prometheus 'query?query=weave_connections' | jq -r '[.data.result[].metric.instance] | unique | join(" ")')" 'host1 host2 host3'

readme_follow 'Back up a database' >/dev/null
has_dump() { d 1 exec "$(task_container 1 backup_dump)" sh -c 'grep -q visits /dumps/shop-*.sql'; }
wait_for 60 has_dump

readme_follow 'Give a developer access' >/dev/null
as_developer() { # SQL
  d 1 run --rm --network host -e "PGPASSWORD=$password" postgres:17 psql -h 127.0.0.1 -p 15432 -U postgres -c "$1"
}
password=$(d 3 exec "$database" cat /run/secrets/db_password)
wait_for 30 as_developer 'SELECT 1'
(as_developer 'SELECT pg_sleep(600)' 2>/dev/null || touch "$WORK/session-ended") &
has_session() { as_developer 'SELECT query FROM pg_stat_activity' | matches 'pg_sleep(600)'; }
wait_for 30 has_session
sed '/docker service rm developer/d' "$document" >"$WORK/guide.md"
document=$WORK/guide.md readme_follow 'Revoke the access' >/dev/null
wait_for 10 test -e "$WORK/session-ended"
readme_follow 'Revoke the access' >/dev/null
assert_all_served 'monitoring, a backup and a developer'
assert_eq "$(task_container 3 shop_db)" "$database" "the database's container"
for stack in backup monitoring; do d 1 stack rm $stack >/dev/null; done

scenario 'an update'
visit 60 1 2 3
readme_follow 'Update the site' >/dev/null
wait_for 60 serves_version 2 2
assert_all_served 'an update'

scenario 'a drain'
# Swarm has chosen the nodes. Drain one that has a replica, but not the database.
drained=$(d 1 service ps -f desired-state=running --format '{{.Node}}' shop_api | sort | sed -n '1s/host//p')
sed "s/drain host2/drain host$drained/" "$document" >"$WORK/guide.md"
visit 60 1 2 3
document=$WORK/guide.md readme_follow 'Maintain a node' >/dev/null
wait_for 30 is_idle "$drained"
wait_for 60 runs_replicas
wait_for 30 serves_version 2 2
d 1 node update --availability active "host$drained" >/dev/null
wait_for 60 has_running_tasks edge_traefik 3
assert_all_served 'a drain'

scenario 'the plugin is upgraded, one node at a time'
push_next_build
for number in 1 2 3; do
  visit 60 1 2 3
  document=$REPO/docs/guides/swarm.md readme_only_host=$number readme_follow 'Upgrade the plugin' >/dev/null
  wait_for 10 runs_program $number "$NEXT_BUILD"
  mesh_ready 3
  assert_all_served "the upgrade of host$number"
done
wait_for 60 weave 1 status --check

scenario 'the leader loses power, with a replica'
d 1 node update --availability drain host2 >/dev/null
wait_for 60 is_idle 2
wait_for 60 runs_replicas
d 1 node update --availability active host2 >/dev/null
wait_for 60 has_running_tasks edge_traefik 3
assert_eq "$(d 1 node inspect -f '{{.ManagerStatus.Leader}}' host1)" true 'whether host1 leads'
# The lab's registry dies with host1.
d 2 pull -q "$(d 1 service inspect -f '{{.Spec.TaskTemplate.ContainerSpec.Image}}' shop_api)" >/dev/null
visit 10 2 3
wait_for 30 serves_version 2 2
lab poweroff 1
has_replica() { [[ -n $(task_container "$1" shop_api) ]]; } # N
wait_for 90 has_replica 2
report_losses 'the loss of the leader'

lab poweron 1
lab registry
on 1 cp -r "$REPO/examples" /run/
on 1 sh -c "echo $UNDERLAY.1 ${REGISTRY%:*} >>/etc/hosts"
wait_for 60 d 1 node ls
mesh_ready 3

scenario "the standby takes over from the database's node"
wait_for 60 plugin_known_to_swarm 1
readme_follow 'Add a standby' >/dev/null
visits=$(get shop 2 | awk '{print $NF}')
router ip link set host3 nomaster
wait_for 60 d 1 node ls
readme_follow 'Promote the standby' >/dev/null
has_all_visits() { (($(get shop 2 | awk '{count = $NF} END {print count + 0}') > visits)); }
wait_for 60 has_all_visits
router ip link set host3 master br0
mesh_ready 3
wait_for 90 prints '' task_container 3 shop_db
rm -rf "${WORK:?}/next"
