#!/usr/bin/env bash
# Services on several networks, attached containers, dnsrr services, published ports, and cleanup
# after a service or container is removed.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/services.sh"

swarm_up 3
network 1 web --attachable
network 1 other --attachable
run 2 probe web
run 3 elsewhere other
vip_service both web 2 --network other
vip_service site web 2
d 1 service create -d --no-resolve-image --endpoint-mode dnsrr --name plain --network web --replicas 2 lab answer >/dev/null
for service in both:4 site:2; do wait_for 60 has_ready_tasks 3 "${service%:*}" "${service#*:}"; done
wait_for 60 has_running_tasks plain 2

# A service on two networks has one virtual IP on each, reachable only from that network.
first=$(vip both 1) second=$(vip both 2) site=$(vip site)
if [[ ${first%.*} != "${site%.*}" ]]; then read -r first second <<<"$second $first"; fi
wait_for 10 has_answers 2 probe "$first" 40 2
wait_for 10 has_answers 2 probe "$site" 40 2
wait_for 10 has_answers 3 elsewhere "$second" 40 2
has_no_rule_for 3 elsewhere "$first" || fail "a container translates another network's address"

# Connecting a running container adds the network's rules, and disconnecting removes them.
d 3 network connect web elsewhere
for address in "$first" "$second" "$site"; do wait_for 10 has_answers 3 elsewhere "$address" 40 2; done
d 3 network disconnect web elsewhere
wait_for 10 has_no_rule_for 3 elsewhere "$first"
wait_for 10 has_answers 3 elsewhere "$second" 40 2
d 3 network disconnect other elsewhere
wait_for 10 has_no_rule_for 3 elsewhere "$second"

# In dnsrr mode, names resolve to task addresses and there is no NAT.
has_addresses() { [[ $(lookup 2 probe "$1" | wc -l) == "$2" ]]; }
for name in plain tasks.plain tasks.site; do wait_for 10 has_addresses $name 2; done
assert_eq "$(lookup 2 probe tasks.plain)" "$(lookup 2 probe plain)" "tasks.plain"
for address in $(lookup 2 probe plain) $(lookup 2 probe tasks.site); do
  assert_eq "$(client 2 probe count "$address" 80 5)" "5 $address $(address 2 probe web)" "answers from a task's own address"
done
assert_eq "$(report 2 | jq '[.services[] | select(.service == "plain")] | length')" 0 "services without an address in status"

# Host-mode published ports work alongside the virtual IP.
vip_service ported web 3 --mode replicated --publish mode=host,target=80,published=8080
wait_for 60 has_ready_tasks 2 ported 3
wait_for 10 has_answers 2 probe "$(vip ported)" 60 3
for number in 1 2 3; do
  answer=$(on 1 socat -t 10 - "TCP:$UNDERLAY.$number:8080" </dev/null) || fail "port 8080 of host $number does not answer"
  assert_contains "$answer" .
done

# Removing a service deletes its rules and does not affect flows to other services.
ANSWER_TIME=30 client_start 2 probe "$WORK/flow" "$site" 20
d 1 service rm both >/dev/null
wait_for 10 has_no_rule_for 2 probe "$first"
client_stop 2 "$WORK/flow"
assert_omits failed cat "$WORK/flow"
assert_eq "$(cut -d' ' -f2 "$WORK/flow" | sort -u | wc -l)" 1 "tasks that answered one flow"
