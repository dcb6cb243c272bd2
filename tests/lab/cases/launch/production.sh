#!/usr/bin/env bash
# Follows docs/guides/production-standalone.md with the real Traefik, Prometheus and PostgreSQL, under a steady
# stream of requests. Only the death of a host may lose any.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/production.sh"
template=image
document=$REPO/docs/guides/production-standalone.md

alerts() { ask_prometheus alerts | jq -r '.data.alerts[] | "\(.labels.alertname) \(.labels.code)"'; }
has_alert() { alerts | matches -F "$1"; } # TEXT
assert_healthy() { # N...
  local number
  for number; do wait_for 30 status_shows "$number" 'No host reports a problem'; done
}

prefer_engine 28
production_up
readme_follow 'Connect the hosts' >/dev/null
readme_follow 'Start the projects' >/dev/null
readme_follow 'Check the result' >/dev/null
assert_healthy 1 2 3
wait_for 60 prints '2 edge/traefik:up, 2 shop/api:up, 3 weave:up' scraped_targets

scenario 'the policy denies everything else'
assert_exit 4 denied weave 1 trace edge/traefik monitoring/prometheus:9090
assert_exit 4 denied weave 2 trace shop/api edge/traefik:8080
assert_exit 4 denied weave 2 trace shop/api $UNDERLAY.254:443

scenario 'an unhealthy version is not deployed'
visit 60 1 2 3
typed_in_production 2 "echo 'CMD sleep 600' >>shop/Dockerfile"
assert_refused 'is unhealthy' readme_follow 'Deploy a new version'
readme_follow 'Undo a failed deployment' >/dev/null
typed_in_production 2 "sed -i '\$d' shop/Dockerfile"
assert_all_served 'a failed deployment'

scenario 'a deployment with two replicas'
visit 60 1 2 3
readme_follow 'Deploy a new version' >/dev/null
readme_only_host=3 readme_follow 'Deploy a new version' >/dev/null
wait_for 10 serves_version 2 2
assert_all_served 'a deployment with two replicas'

scenario 'a host is added, and another is retired'
visit 60 1 2
readme_follow 'Add a host' >/dev/null
wait_for 10 serves_version 2 3
readme_follow 'Retire a host' >/dev/null
wait_for 10 serves_version 2 2
assert_all_served 'adding and retiring a host'
assert_healthy 1 2 4
wait_for 60 prints '2 edge/traefik:up, 2 shop/api:up, 3 weave:up' scraped_targets

scenario "a replica's host is cut off"
visit 2 1 2
router ip link set host4 nomaster
wait_for 20 serves_version 2 1
wait_for 90 has_alert 'WeaveOutage host-unreachable'
leave
awk '$2 != "ok" {lost++; if (!first || $1 < first) first = $1; if ($1 > last) last = $1}
  END {printf "figure: the loss of a host caused errors for %.1f s, in %d requests\n", last - first, lost}' "$requests"

scenario 'a deployment with one replica'
visit 60 1 2
sed 's/shop:2/shop:3/; s/VERSION=2/VERSION=3/' "$document" >"$WORK/guide.md"
document=$WORK/guide.md readme_follow 'Deploy a new version' >/dev/null
wait_for 10 serves_version 3 1
assert_all_served 'a deployment with one replica'

scenario 'the database moves with its data'
router ip link set host4 master br0
assert_healthy 1 2 4
visits=$(awk '$8 > most {most = $8} END {print most}' "$requests")
readme_follow 'Move the database' >/dev/null
visit 60 4
leave
assert_at_most "$visits" "$(awk '$2 == "ok" {print $8; exit}' "$requests")" 'visits before the move'

for number in 1 2 4; do clean_host $number; done
launch_down
