#!/usr/bin/env bash
# A port stays with its service and leads to no other, while containers and hosts come and go.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/publish.sh"
trust_underlay

launch_up 3 --publish-ports 80,81
outside_up
local_network 3 web 10.40

scenario 'a restart, a reboot and a new name'
backend 3 owner web --restart always --label "$PUBLISH=80"
wait_for 10 lists_port 2 '80/tcp owner 1/1 host1 host2 host3'
backend 2 a-rival web --label "$PUBLISH=80"
wait_for 10 has_warning 3 port-conflict 'port 80/tcp of container a-rival is not published'
d 3 restart -t 0 owner >/dev/null
serve owner 80 inside 3 owner
for number in 1 3; do assert_response "owner $CLIENT" outside "tcp $UNDERLAY.$number 80 wait=2"; done
assert_response "a-rival $CLIENT" outside "tcp $UNDERLAY.2 80 wait=2"
lab reboot 3
wait_for 30 lists_port 1 '80/tcp owner 1/1 host1 host3'
wait_for 30 lists_port 3 '80/tcp owner 1/1 host1 host3'
serve owner 80 inside 3 owner
d 3 rename owner renamed
wait_for 10 lists_port 1 "80/tcp renamed host3 $(address 3 renamed web) 80 ready"

scenario 'a replica that does not listen'
shop=(--label "$PUBLISH=81:80" --label com.docker.compose.project=shop --label com.docker.compose.service=app)
backend 3 app web "${shop[@]}"
run 2 deaf web "${shop[@]}"
run 1 one-off web "${shop[@]}" --label com.docker.compose.oneoff=True
wait_for 10 lists_port 2 '81/tcp shop/app 2/2 host1 host2 host3'
wait_for 60 responds "app $CLIENT" outside "tcp $UNDERLAY.2 81 wait=10"
d 2 rm -f deaf >/dev/null
d 1 rm -f one-off >/dev/null

scenario 'a host that fails'
lab cut 3
wait_for 60 responds "a-rival $CLIENT" outside "tcp $UNDERLAY.1 80 wait=2"
wait_for 10 has_warning 1 port-closed 'port 81/tcp of container app has no ready container'
assert_omits 'unreachable.*free the port' warning_lines 1
assert_exit 5 'no reachable host' weave 1 trace $CLIENT app:81
assert_exit 5 'not open on host3' weave 1 trace $CLIENT $UNDERLAY.3:80
lab heal 3
wait_for 60 responds "owner $CLIENT" outside "tcp $UNDERLAY.1 80 wait=2"
assert_response_again "owner $CLIENT" outside "tcp $UNDERLAY.1 80"

scenario 'a stopped daemon does not reach the next container with the same address'
assert_response "app $CLIENT" outside "tcp $UNDERLAY.1 81"
weave 1 stop
reused=$(address 3 app web)
d 3 rm -f app >/dev/null
backend 3 admin web --ip "$reused" --label "$PUBLISH=127.0.0.1:81:80"
assert_response 'admin 169.254.64.1' on 3 'tcp 127.0.0.1 81'
assert_no_response outside "tcp $UNDERLAY.1 81"
assert_exit 0 'see 127.0.0.1 as 169.254.64.1' weave 3 trace 127.0.0.1 127.0.0.1:81
assert_exit 5 'for the host itself' weave 3 trace $CLIENT admin:81
launch 1 >/dev/null

for number in 1 2 3; do clean_host $number; done
for number in 1 2 3; do wait_for 15 has_no_gateway $number; done
launch_down
