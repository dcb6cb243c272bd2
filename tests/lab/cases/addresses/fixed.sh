#!/usr/bin/env bash
# A swarm task has the address in its label works.weave.fixed-ip, on whichever node it runs.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/fixed_ip.sh"

fixed_up 2
client=$(task_container 1 probe)

scenario 'the task, Docker, names and the virtual IP agree on the address'
d 1 service create -d --no-resolve-image --name web --network fixed --constraint node.hostname==host2 \
  --container-label "$FIXED=10.90.0.11-10.90.0.11" lab sh -c '/usr/bin/ip -o -4 address; exec answer 0' >/dev/null
wait_for 60 leads_to 1 10.90.0.11 2 web
task=$(task_container 2 web)
entry_addresses() { d 2 logs "$task" | grep -o 'inet 10\.90\.[0-9./]*'; }
wait_for 5 prints 'inet 10.90.0.11/24' entry_addresses
assert_contains "$(d 2 exec "$task" grep "$task" /etc/hosts)" 10.90.0.11
assert_eq "$(address 2 "$task" fixed)" 10.90.0.11
wait_for 20 prints 10.90.0.11 lookup 1 "$client" tasks.web
assert_contains "$(d 1 exec "$client" getent hosts 10.90.0.11)" web.1.
responder() { in_task 1 probe /usr/bin/socat -u TCP:web:80,connect-timeout=5 - | cut -d' ' -f1; }
wait_for 20 prints 10.90.0.11 responder

scenario 'a slot beyond the range fails'
d 1 service scale -d web=2 >/dev/null
wait_for 30 has_error web 'no address for slot 2; extend the range'

scenario 'a second service cannot have the address'
fixed_service copy 10.90.0.11 --constraint node.hostname==host2
wait_for 30 has_error copy 'belongs to service web'
wait_for 10 has_warning 1 fixed-address 'service copy cannot have the fixed address 10.90.0.11, which belongs to service web'
d 1 service rm web copy >/dev/null

scenario 'the DNS server of the examples moves to another host'
image_with alpine:latest dnsmasq=dnsmasq apk=true
readme_follow 'Run a DNS server'
resolves() { { in_task 1 dns_client getent hosts corp.test || in_task 2 dns_client getent hosts corp.test; } | matches 192.0.2.7; }
wait_for 60 resolves
if runs_on 1 dns_server; then from=1 to=2; else from=2 to=1; fi
move dns_server $to
wait_for 30 is_gone_from $from dns_server
wait_for 30 resolves
d 1 stack rm dns >/dev/null

scenario 'the label has no effect in an image, or on a container that is no task'
d 1 run -d --name single --label "$FIXED=10.90.0.20" lab >/dev/null
d 1 commit single labelled >/dev/null
d 1 service create -d --no-resolve-image --name inherits --network fixed --constraint node.hostname==host1 labelled >/dev/null
wait_for 30 runs_on 1 inherits
assert_ne "$(address 1 "$(task_container 1 inherits)" fixed)" 10.90.0.20
wait_for 10 has_warning 1 label-ineffective 'its image has the same value'
wait_for 10 has_warning 1 label-ineffective 'container single, which is not a swarm task'
wait_for 10 has_warning 1 label-ineffective 'use `--ip`'
