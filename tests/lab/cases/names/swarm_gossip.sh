#!/usr/bin/env bash
# A swarm's names do not need Docker's gossip on port 7946, and a host that has exposed the network can use them too.
# Docker answers while the daemon is away, and for the tasks of a node that registers no names.
. "$(dirname "$0")/../../lib/names.sh"
. "$LIB/services.sh"

block_gossip() { # N
  on "$1" nft -f - <<'RULES'
table inet gossip {
  chain input {
    type filter hook input priority 0
    iifname eth0 meta l4proto { tcp, udp } th dport 7946 drop
  }
}
RULES
}

answer_to() { in_container 1 client python3 -S "$CLIENTS/dns.py" ask 127.0.0.11 "$@"; } # NAME [TYPE...]
ttl_of() { in_container 1 client python3 -S "$CLIENTS/dns.py" ttl 127.0.0.11 "$1"; }
task_address() { address "$1" "$(task_container "$1" "$2")" app; } # N SERVICE
host_reaches() { on 1 python3 -S "$CLIENTS/client.py" count "$1" 80 1 | matches -F "$2"; } # VIP TASK

lab_up 2
block_gossip 1
block_gossip 2
swarm_make 2
plugin_up 2
for number in 1 2; do wait_for 40 plugin_known_to_swarm $number; done
serve_external_names
network 1 app --attachable
run 1 client app
linger=0 vip_service db name=app,alias=sql 1 --constraint node.hostname==host2 --hostname primary
d 1 service create -d --no-resolve-image --name spread --network app --mode global --endpoint-mode dnsrr lab answer 0 >/dev/null
wait_for 60 has_running_tasks db 1
wait_for 60 has_running_tasks spread 2
run 2 guest app --network-alias visitor

scenario 'all names resolve without gossip'
vip=$(vip db) task=$(task_address 2 db) name=$(d 2 ps -f name=^db --format '{{.Names}}')
both=$(printf '%s\n' "$(task_address 1 spread)" "$(task_address 2 spread)" | sort | paste -sd' ')
for one in db sql db.app sql.app; do wait_for 10 prints "NOERROR $vip" answer_to $one; done
for one in tasks.db tasks.sql.app primary "$name" "$(task_container 2 db)"; do wait_for 10 prints "NOERROR $task" answer_to "$one"; done
for one in guest visitor; do wait_for 10 prints "NOERROR $(address 2 guest app)" answer_to $one; done
wait_for 10 prints "NOERROR $both" answer_to spread A tcp
prints 'NOERROR db.app.' reverse_in 1 client 127.0.0.11 "$vip"
prints "NOERROR $name.app." reverse_in 1 client 127.0.0.11 "$task"
assert_contains "$(d 1 run --rm --network app lab getent ahostsv4 db)" "$vip"

scenario 'the host resolves a service, and reaches its virtual IP'
weave 1 expose app
for one in db sql db.app; do prints "$vip" weave 1 dns-lookup $one; done
prints "$task" weave 1 dns-lookup tasks.db
wait_for 10 host_reaches "$vip" "$task"
on 1 nft delete table ip weave-services
wait_for 10 host_reaches "$vip" "$task"
weave 1 hide app
wait_for 10 omits weave-services on 1 nft list tables

scenario 'Docker answers while the plugin is disabled'
lab plugin 1 disable -f
prints "NOERROR $(task_address 1 spread)" answer_to spread
prints "NOERROR $EXTERNAL" answer_to db
lab plugin 1 enable
wait_for 20 prints "NOERROR $vip" answer_to db

scenario 'Docker adds the tasks of a node without weaveDNS'
for number in 1 2; do on $number nft delete table inet gossip; done
lab plugin 2 disable -f
lab plugin 2 set WEAVE_DNS=false
lab plugin 2 enable
mesh_ready 2
wait_for 90 prints 600 ttl_of spread
prints "NOERROR $both" answer_to spread
wait_for 30 prints "NOERROR $vip" answer_to db
