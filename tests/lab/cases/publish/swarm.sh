#!/usr/bin/env bash
# A stack publishes a port over an encrypted network, and a rolling update loses no connection.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/publish.sh"

swarm_up 3 WEAVE_PUBLISH_PORTS=443,53/udp
outside_up
cat >"$WORK/stack.yaml" <<END
version: "3.8"
services:
  web:
    image: lab
    command: answer 4
    labels: {$PUBLISH: "443:80, 53:80/udp"}
    ports: ["8080:80"]
    deploy:
      replicas: 2
      placement: {constraints: [node.role == worker]}
      update_config: {order: start-first}
networks:
  default: {driver: "$PLUGIN", attachable: true, driver_opts: {encrypted: ""}}
END
d 1 stack deploy --resolve-image never -c "$WORK/stack.yaml" shop >/dev/null
wait_for 60 lists_port 1 '443/tcp shop/web 2/2 host1 host2 host3'

for number in 1 2 3; do
  assert_response "* $CLIENT" outside "tcp $UNDERLAY.$number 443"
  assert_response "* $CLIENT" outside "udp $UNDERLAY.$number 53"
  assert_omits master on $number ip -n weave -o link show type vxlan
done

# Docker's routing mesh needs ip_vs, and hides the client.
if [[ -e /proc/net/ip_vs ]]; then assert_response '10.0.0.* 10.0.0.*' outside "tcp $UNDERLAY.1 8080 wait=2"; fi

scenario 'a rolling update'
clients=()
for number in 1 2; do
  probe outside "repeat $UNDERLAY.$number 443 $WORK/stop" >"$WORK/client$number" &
  clients+=($!)
  wait_for 5 test -s "$WORK/client$number"
done
d 1 service update -d --force --no-resolve-image shop_web >/dev/null
is_updated() { [[ $(d 1 service inspect -f '{{.UpdateStatus.State}}' shop_web) == completed ]]; }
wait_for 60 is_updated
touch "$WORK/stop"
wait "${clients[@]}"
for number in 1 2; do assert_eq "$(tail -n 1 "$WORK/client$number")" '0 failed' "connections through host$number"; done

scenario 'Docker restarts a container on the swarm network while its API is unavailable'
d 1 run -d --name single --network shop_default --restart always --label "$PUBLISH=81:80" lab answer 0 >/dev/null
assert_response "* $CLIENT" outside "tcp $UNDERLAY.1 81"
lab dockerd 1 restart
wait_for 30 d 1 exec single true
assert_eq "$(interfaces 1 single)" eth0
assert_response_again "* $CLIENT" outside "tcp $UNDERLAY.1 81"
d 1 rm -f single >/dev/null

d 1 stack rm shop >/dev/null
for number in 1 2 3; do wait_for 30 has_no_gateway $number; done
