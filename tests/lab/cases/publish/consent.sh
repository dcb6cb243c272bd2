#!/usr/bin/env bash
# A host opens its own containers' ports, and of other hosts' ports only those that it lists.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/publish.sh"

launch_up 2
outside_up
network 2 web --subnet 10.40.0.0/16 --ipv6 --subnet fd40::/64
backend 2 web web --label "$PUBLISH=22:80, 80, 2375:80, 5000-5001:79-80/udp"

scenario 'by default, only on its own host'
assert_response "web $CLIENT" outside "tcp $UNDERLAY.2 80"
assert_response "web $CLIENT6" outside "udp fd77::2 5001"
assert_response 'web 169.254.64.1' on 2 'tcp 127.0.0.1 80'
wait_for 10 lists_port 1 '80/tcp web 1/1 host2'
assert_response '*refused' outside "tcp $UNDERLAY.1 80"
assert_omits weave-gw on 1 ip -o link show
assert_omits ':(80|2375) ' on 1 ss -Hanut
assert_exit 5 'host1 has declined the port' weave 2 trace $CLIENT $UNDERLAY.1:80

scenario 'the command from the status opens them, but not where a process has one'
on 1 socat TCP4-LISTEN:22,fork,reuseaddr 'SYSTEM:read _; echo sshd' >/dev/null 2>&1 &
wait_for 5 is_serving 22 on 1
command=$(weave 2 status ports | sed -n 's/.*  weave launch \(.*\)  host1$/\1/p')
assert_eq "$command" '--publish-ports 22,80,2375,5000-5001/udp'
launch 1 $command >/dev/null
assert_response "web $CLIENT" outside "tcp $UNDERLAY.1 80"
assert_response "web $CLIENT6" outside "tcp fd77::1 2375"
assert_response "web $CLIENT" outside "udp $UNDERLAY.1 5001"
wait_for 10 has_warning 1 port-taken 'cannot publish port 22/tcp of container web'
assert_response sshd outside "tcp $UNDERLAY.1 22"
assert_response '*refused' outside 'tcp fd77::1 22'
assert_response '*refused' on 1 'tcp 127.0.0.1 2375'
wait_for 10 lists_port 2 '80/tcp web 1/1 host1 host2'
assert_report_matches_schema 2

scenario 'the host withdraws its consent, and stops forwarding IPv6'
launch 1 --publish-ports none >/dev/null
assert_response '*refused' outside "tcp $UNDERLAY.1 80"
is_router() { [[ $(on 1 sysctl -n net.ipv6.conf.all.forwarding) == "$1" ]]; }
wait_for 20 is_router 0

clean_host 2
for number in 1 2; do wait_for 15 has_no_gateway $number; done
launch_down
