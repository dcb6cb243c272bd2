#!/usr/bin/env bash
# etcd forms its cluster by service name across three standalone hosts that drop all other input. The
# Compose file has only the Compose guide's snippet, and the plugin has its default settings.
. "$(dirname "$0")/../../lib/names.sh"
trust_underlay

compose() { # N ARGS...
  local name=${project:-store} program=$TOOLS/conda/bin/docker-compose
  # The current Compose does not support Engine 20.10, and Compose 1 does not set the variable.
  [[ $(d "$1" version -f '{{.Server.Version}}') != 20.* ]] || program="env COMPOSE_PROJECT_NAME=$name docker-compose"
  on "$1" $program -p "$name" -f "$WORK/compose.yaml" "${@:2}"
}
etcdctl() { compose "$1" exec -T "etcd$1" /etcd/etcdctl --command-timeout 10s "${@:2}"; } # N ARGS...

mesh_up 3
for number in 1 2 3; do
  on $number sh -ec 'iptables -A INPUT -i lo -j ACCEPT
    iptables -A INPUT -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT
    iptables -A INPUT -p tcp --dport 6783 -j ACCEPT
    iptables -A INPUT -p udp --dport 6783:6784 -j ACCEPT
    iptables -P INPUT DROP'
done

{
  echo 'services:'
  for name in etcd1 etcd2 etcd3; do
    cat <<YAML
  $name:
    image: lab
    volumes: ['$TOOLS/conda/bin:/etcd:ro']
    stop_signal: SIGKILL
    command: >
      /etcd/etcd --name $name --data-dir /tmp/etcd --heartbeat-interval 500 --election-timeout 5000
      --listen-peer-urls http://0.0.0.0:2380 --initial-advertise-peer-urls http://$name:2380
      --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://$name:2379
      --initial-cluster etcd1=http://etcd1:2380,etcd2=http://etcd2:2380,etcd3=http://etcd3:2380
YAML
  done
  sed -n '/^## Run a Compose project across hosts/,/^## /p' "$REPO/docs/guides/compose.md" |
    sed -n '/^networks:/,/^```$/{/^```/!p}'
} >"$WORK/compose.yaml"

for number in 1 2 3; do compose $number up -d "etcd$number"; done
wait_for 30 etcdctl 1 put greeting hello
wait_for 10 prints hello etcdctl 3 get --print-value-only greeting
wait_for 10 etcdctl 2 endpoint health --cluster

scenario "another project with the same snippet is a separate network"
for number in 1 2; do project=other compose $number run -d --name "other$number" --entrypoint idle "etcd$number" true; done
wait_for 5 prints "$(address 2 other2 other_default)" resolves 1 other1 other2
wait_for 5 reaches 1 other1 "$(address 2 other2 other_default)"
member=$(d 3 ps -q)
assert_isolated 1 other1 3 "$member" "$(address 3 "$member" store_default)"
for number in 1 2 3; do assert_no_warnings $number; done
