#!/usr/bin/env bash
# Fixed addresses work with policy, `weave trace`, several networks, published ports and IPv6.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/fixed_ip.sh"

fixed_up 2

scenario 'nginx trusts a proxy by its address, also behind a policy'
image_with nginx nginx=nginx
config='daemon off; user root; pid /tmp/pid; events {} http { access_log off;
  server { set_real_ip_from 10.90.0.80; real_ip_header X-Forwarded-For; return 200 $remote_addr; } }'
backend() { # NAME [ARGS...]
  d 1 service create -d --no-resolve-image --name "$1" --network fixed --constraint node.hostname==host1 -e "CONFIG=$config" "${@:2}" \
    nginx sh -c 'mkdir -p /var/lib/nginx; echo "$CONFIG" >/tmp/nginx.conf; exec nginx -e stderr -c /tmp/nginx.conf' >/dev/null
}
# Prints the client's address as the backend believes it.
believed() { in_task 2 "$1" timeout 10 wget -q -O - --header 'X-Forwarded-For: 203.0.113.9' "http://$(vip "$2")"; } # CLIENT BACKEND
backend open
backend guarded --container-label "$ALLOW=proxy"
fixed_service proxy 10.90.0.80 --constraint node.hostname==host2 --container-label "$ALLOW=open:80"
for name in open guarded; do wait_for 60 prints 203.0.113.9 believed proxy $name; done
wait_for 10 prints "$(address 2 "$(task_container 2 probe)" fixed)" believed probe open
assert_denied 2 "$(task_container 2 probe)" tcp "$(vip guarded)" 80

scenario 'the policy of the task itself, and weave trace'
wait_for 20 weave 2 trace proxy guarded:80
wait_for 20 weave 1 trace open 10.90.0.80:80
assert_exit 4 'nothing in the label `open:80` matches' weave 1 trace guarded 10.90.0.80:80
d 1 service rm open guarded proxy >/dev/null

scenario 'a task on two networks, with IPv6 and a published port'
network 1 six --ipam-driver "$PLUGIN" --subnet 10.91.0.0/24 --ip-range 10.91.0.128/25 --ipv6 --subnet fd00:91::/64
fixed_service both '10.91.0.7, 10.90.0.7' --network six --constraint node.hostname==host2 --container-label works.weave.publish=8080:80
wait_for 30 leads_to 1 10.90.0.7 2 both
addresses=$(in_task 2 both /usr/bin/ip -o address)
assert_eq "$(grep -o '10\.9[01]\.[0-9.]*/24' <<<"$addresses" | sort | xargs)" '10.90.0.7/24 10.91.0.7/24'
assert_contains "$addresses" 'inet6 fd00:91:'
is_published() { on 1 socat -u "TCP:$UNDERLAY.2:8080,connect-timeout=5" - | matches -xE "10\.9[01]\.0\.7 $UNDERLAY\.1"; }
wait_for 30 is_published
assert_no_warnings 2
d 1 service rm both >/dev/null

# The node deletes the network with the old task, after it has created the new one. The first attempt
# to start that fails.
scenario 'an update of the only task on a network'
network 1 lonely --ipam-driver "$PLUGIN" --subnet 10.92.0.0/24 --ip-range 10.92.0.128/25
net=lonely fixed_service alone 10.92.0.7 --constraint node.hostname==host2
wait_for 30 has_running_tasks alone 1
old=$(task_container 2 alone)
move alone 2
wait_for 30 has_changed "$old" task_container 2 alone
assert_eq "$(address 2 "$(task_container 2 alone)" lonely)" 10.92.0.7
assert_omits "$FIXED" d 1 service ps --no-trunc alone
d 1 service rm alone >/dev/null

scenario 'a redeployment of all tasks on a network, while the old ones are still stopping'
for _ in 1 2; do
  linger=600 vip_service trio lonely 3 --container-label "$FIXED=10.92.0.11-10.92.0.13" --restart-condition none
  wait_for 40 has_running_tasks trio 3
  d 1 service rm trio >/dev/null
done
for number in 1 2; do wait_for 30 is_gone_from $number trio; done
