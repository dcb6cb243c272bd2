#!/usr/bin/env bash
# Labels that cannot work are refused or reported, ports are never taken from anyone, and a
# container gains nothing from its gateway but the way out.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/publish.sh"

trust_underlay
launch_up 2 --publish-ports 70-74,80-82,83/udp
outside_up
local_network 2 web 10.40

scenario 'labels'
assert_refused "invalid label $PUBLISH on container typo" run 1 typo web --label "$PUBLISH=80:http"
run 1 both web --label "$PUBLISH=70" -p 8070:70
assert_eq "$(d 1 port both 70 | sed -n 1p)" 0.0.0.0:8070
run 1 bridged bridge --label "$PUBLISH=71"
run 1 nowhere web --label "$PUBLISH=198.51.100.0/24:72"
d 1 commit --change "LABEL $PUBLISH=73" typo labelled >/dev/null
d 1 run -d --name inherits --network web labelled >/dev/null
backend 1 diverted web --label "$PUBLISH=74:80"
d 1 network create aaa >/dev/null
d 1 network connect aaa diverted
for text in 'both: it also has ports' 'bridged: it is on no Weave Net network' 'inherits: the image has the same' \
  'diverted: another network has its default route' 'container nowhere is open on no host'; do
  wait_for 10 has_warning 1 any "$text"
done
for port in 70 71 73 74; do assert_response '*refused' outside "tcp $UNDERLAY.2 $port"; done
d 1 network disconnect aaa diverted
assert_response "diverted $CLIENT" outside "tcp $UNDERLAY.2 74"
d 1 rm -f typo both bridged nowhere inherits diverted >/dev/null
for text in 'it also has ports' 'no Weave Net network' 'the image has the same' \
  'its default route' 'open on no host'; do
  wait_for 10 has_no_warning 1 any "$text"
done

scenario 'conflicts with a process, with Docker and with another service'
serve process 80 on 2
backend 2 classic bridge -p 81:80
backend 1 web web --label "$PUBLISH=80, 81:80, 82:80, 83:80/udp"
wait_for 10 has_warning 2 port-taken 'cannot publish port 80/tcp of container web: the process '
wait_for 10 has_warning 2 port-taken 'cannot publish port 81/tcp of container web: Docker publishes it for container classic'
assert_response "web $CLIENT" outside "tcp $UNDERLAY.1 80"
assert_response "process $CLIENT" outside "tcp $UNDERLAY.2 80"
assert_response "classic $CLIENT" outside "tcp $UNDERLAY.2 81"
assert_response "web $CLIENT" outside "tcp $UNDERLAY.2 82"
assert_refused 'already in use' run 2 late bridge -p 82:80

d 2 rm -f classic late >/dev/null
assert_response "web $CLIENT" outside "tcp $UNDERLAY.2 81"
wait_for 10 has_no_warning 2 port-taken 'cannot publish port 81/tcp'

backend 2 a-rival web --label "$PUBLISH=82:80"
wait_for 10 has_warning 1 port-conflict 'port 82/tcp of container a-rival is not published on this host'
assert_eq "$(probe outside "names $UNDERLAY.1 82")" web
assert_response a-rival outside "names $UNDERLAY.2 82"

scenario 'a hostile container'
network 1 secret --subnet 10.41.0.0/16
backend 1 hidden secret --label works.weave.gateway=true
backend 1 bridged bridge
serve outside 7000 outside
run 1 hostile web --label works.weave.gateway=true
assert_response "outside $UNDERLAY.1" inside 1 hostile "udp $CLIENT 7000"
attempts=()
for address in $(address 1 hidden secret) $(address 1 bridged bridge) $(on 1 ip route | awk '/^169.254.(65|97)/ {print $1}'); do
  assert_no_response inside 1 hostile "udp $address 80" &
  attempts+=($!)
done
for attempt in "${attempts[@]}"; do wait "$attempt"; done
for number in 1 2; do assert_no_response inside 1 hostile "tcp $UNDERLAY.$number 6783"; done
assert_no_response outside "udp $UNDERLAY.1 83 source=6784"
assert_refused 'no available' run 1 intruder weave_uplink

# It poses as the gateway, on either host, and then as its neighbour.
gateway=$(inside 1 web ip route show default | cut -d' ' -f3)
for attacker in '1 hostile' '2 a-rival'; do
  inside $attacker ip address add "$gateway" dev eth0
  inside $attacker ping -c 1 -W 0.2 -I "$gateway" "$(address 1 web web)" >/dev/null || true
  assert_contains "$(inside 1 web ip neighbour show "$gateway")" 06:75:00:00:00:01
  inside $attacker ip address del "$gateway/32" dev eth0
done
inside 1 hostile sh -ec "ip address add 10.40.9.9/32 dev eth0; ip route add $CLIENT via $gateway src 10.40.9.9"
assert_no_response inside 1 hostile "udp $CLIENT 7000"
inside 1 hostile ip route del $CLIENT

scenario 'the host setting'
launch 2 --publish-addresses=127.0.0.1 >/dev/null
for port in 81 82; do assert_response '*refused' outside "tcp $UNDERLAY.2 $port"; done
assert_response 'a-rival *' on 2 'tcp 127.0.0.1 82'
launch 2 --publish-addresses=none >/dev/null
assert_response '*refused' on 2 'tcp 127.0.0.1 82'
d 1 rm -f web >/dev/null
assert_response "a-rival $CLIENT" outside "tcp $UNDERLAY.1 82"

scenario 'weave reset removes everything, also while a port is published'
d 1 rm -f $(d 1 ps -aq) >/dev/null
remove_networks 1
assert_response "a-rival $CLIENT" outside "tcp $UNDERLAY.1 82"
weave 1 reset --yes --force
wait_for 5 has_no_gateway 1
clean_host 2
launch_down
