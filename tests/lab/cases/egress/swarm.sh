#!/usr/bin/env bash
# The label restricts the tasks of a stack on all nodes, which keep their names and virtual IPs.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/egress.sh"

swarm_up 2
internet_up
cat >"$WORK/stack.yaml" <<END
version: "3.8"
services:
  app:
    image: lab
    labels: {$EGRESS: "api.example:7000, *.pkg.example:7000"}
    deploy: {placement: {constraints: [node.role == worker]}}
  web:
    image: lab
    command: socat TCP-LISTEN:80,fork PIPE
    labels: {$EGRESS: none, $PUBLISH: "8080:80"}
    networks: {default: {aliases: [web.pkg.example]}}
    deploy: {placement: {constraints: [node.role == manager]}}
networks:
  default: {driver: "$PLUGIN", internal: true, attachable: true}
END
d 1 stack deploy --resolve-image never -c "$WORK/stack.yaml" shop >/dev/null
for service in app web; do wait_for 60 has_running_tasks shop_$service 1; done
app=$(task_container 2 shop_app)

wait_for 10 connects 2 "$app" TCP4:api.example:7000
assert_prohibited 2 "$app" TCP4:api.example:7001
assert_prohibited 2 "$app" TCP:$EVIL:7000
assert_unknown 2 "$app" x.evil.example
for name in web tasks.web web.pkg.example; do wait_for 10 connects 2 "$app" TCP4:$name:80; done
wait_for 10 prints hello outside sh -c "echo hello | socat -t 30 - TCP:$UNDERLAY.1:8080"
assert_nothing_got_out

scenario 'another host explains it'
assert_contains "$(weave 1 policy suggest shop)" "$EGRESS: \"api.example:7000\""
weave 1 expose shop_default >/dev/null
lists_gap() { weave 2 status policy | matches 'it reaches host1'; }
wait_for 10 lists_gap
weave 1 hide shop_default >/dev/null

scenario "swarm's published ports"
d 1 service create -d --no-resolve-image --name ports --network shop_default -p 8081:80 --restart-condition none \
  --container-label $EGRESS=none lab >/dev/null
is_refused() { d 1 service ps --no-trunc ports | matches 'into the label works.weave.publish'; }
wait_for 30 is_refused
