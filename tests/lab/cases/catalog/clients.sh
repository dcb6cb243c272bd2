#!/usr/bin/env bash
# What the catalog shows to `docker ps` and the real Prometheus, what it withholds, and its warnings.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/catalog.sh"

mesh_up 2
assert_refused "network option $CATALOG" network 1 web -o "$CATALOG=traefik.*"
local_network 2 other 10.41
run 2 stranger other --label prometheus.job=hidden
for number in 1 2; do assert_omits catalog on $number ls /run/weave /var/lib/weave; done

scenario 'the socket lists the labelled containers of one network'
local_network 2 web 10.40 -o "$CATALOG=prometheus.,traefik."
run 1 near web --label prometheus.job=near --expose 9100
run 2 far web --label prometheus.job=far --label private=hidden --expose 9200 -e SECRET=hidden
run 2 plain web --label private=hidden
d 2 network connect other far
for number in 1 2; do wait_for 10 prints 'far near' listed $number; done
assert_eq "$(listed 1 -f label=prometheus.job=far)" far
catalog 1 ps | matches -E ' Up +9200/tcp +far$'
assert_eq "$(catalog 1 inspect -f '{{.Config.Labels}}' far)" 'map[prometheus.job:far]'

scenario 'it reveals nothing else, and changes nothing'
for path in '/containers/json?all=1' /containers/far/json /networks /networks/web /version; do
  assert_omits 'hidden|other|10\.41\.' api 1 "$path" --fail
done
for path in /containers/{plain,stranger}/json /containers/near/{logs,archive,top} /networks/other /info /images/json; do
  assert_eq "$(api 2 "$path" -o /dev/null -w '%{http_code}')" 404 "the status of $path"
done
assert_refused read-only catalog 1 rm -f near
assert_refused read-only catalog 1 run lab
assert_refused 'does not support the filter' catalog 1 ps -f ancestor=lab
assert_eq "$(on 1 stat -c '%a %U' $SOCKET)" '600 root'

scenario 'Prometheus finds the targets, with the labels of the local network'
cat >"$WORK/prometheus.yml" <<END
scrape_configs:
  - job_name: containers
    docker_sd_configs:
      - {host: "unix://$SOCKET", refresh_interval: 1s, filters: [{name: label, values: [prometheus.job]}]}
    relabel_configs:
      - {source_labels: [__meta_docker_container_label_prometheus_job], target_label: job}
      - {source_labels: [__meta_docker_network_name], target_label: network}
END
on 1 prometheus --config.file "$WORK/prometheus.yml" --storage.tsdb.path /run/prometheus \
  --web.listen-address 127.0.0.1:9090 >"$WORK/prometheus.log" 2>&1 &
targets() {
  on 1 curl -sf --max-time 10 http://127.0.0.1:9090/api/v1/targets |
    jq -r '[.data.activeTargets[].labels | "\(.job) \(.network) \(.instance)"] | sort | join(", ")'
}
near="near web $(address 1 near web):9100"
wait_for 30 prints "far web $(address 2 far web):9200, $near" targets
d 2 stop far >/dev/null
wait_for 20 prints "$near" targets
on 1 pkill -x prometheus

scenario 'a container is withheld if a label is inherited or too large'
d 2 create --name base --label traefik.http.routers.bank.middlewares=auth lab >/dev/null
d 2 commit base labelled >/dev/null
d 2 run -d --name inherits --network web --label traefik.enable=true labelled >/dev/null
d 2 run -d --name overrides --network web --label traefik.http.routers.bank.middlewares=mine labelled >/dev/null
run 2 large web --label traefik.enable=true --label "traefik.large=$(printf %17000s '' | tr ' ' x)"
wait_for 10 has_warning 2 catalog-withheld 'inherits (its label "traefik.http.routers.bank.middlewares" comes from its image)'
wait_for 10 has_warning 2 catalog-withheld 'large (its labels and ports take more than 16 KiB)'
wait_for 10 prints 'near overrides' listed 1
wait_for 20 status_shows 1 'the catalog withholds inherits'

scenario 'a container whose image has labels stays listed through a restart'
kill_and_replace_daemon 2
d 2 rename overrides renamed
wait_for 20 prints 'near renamed' listed 1
d 2 rm -f inherits large renamed >/dev/null
wait_for 10 has_no_warning 2 catalog-withheld 'the catalog withholds'

scenario 'different containers of the same name are reported'
run 2 near web --label prometheus.job=unrelated
wait_for 10 has_warning 1 catalog-conflict 'have the same name in the catalog of network web'

scenario 'hosts that disagree about the option are reported, and the directory outlasts its network'
directory=$(on 2 stat -c %i ${SOCKET%/*})
clean_host 2
wait_for 10 prints '' on 2 ls ${SOCKET%/*}
network 2 web --subnet 10.40.0.0/16 --ip-range 10.40.2.0/24
run 2 unlisted web --label prometheus.job=unlisted
for number in 1 2; do wait_for 20 status_shows $number '`prometheus.,traefik.` on host1, not set on host2'; done
wait_for 10 prints near listed 1

clean_host 2
network 2 web --subnet 10.40.0.0/16 --ip-range 10.40.2.0/24 -o "$CATALOG=traefik."
wait_for 10 has_warning 2 catalog-conflict '`prometheus.,traefik.` on host1, `traefik.` on host2'
assert_empty listed 2
assert_eq "$(on 2 stat -c %i ${SOCKET%/*})" "$directory" 'the inode of the directory'
