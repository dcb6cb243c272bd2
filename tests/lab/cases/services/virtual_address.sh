#!/usr/bin/env bash
# A service's virtual IP balances TCP, UDP, SCTP and ICMP traffic across tasks on all hosts, and
# preserves the client's source address.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/listing.sh"
. "$LIB/services.sh"

swarm_up 3
network 1 web --attachable
run 2 probe web
vip_service site web 3
wait_for 60 has_ready_tasks 2 site 3
vip=$(vip site)

scenario "by name through Docker's embedded DNS, and by address"
assert_eq "$(lookup 2 probe site)" "$vip" "the address behind the service's name"
own=$(address 2 probe web)
wait_for 10 has_answers 2 probe "$vip" 60 3
RENAME="s/\\b$vip\\b/VIP/g" assert_listing weave inside 2 probe
for protocol in count udp; do
  client 2 probe $protocol "$vip" 80 200 | tee "$WORK/answers"
  assert_eq "$(wc -l <"$WORK/answers")" 3 "tasks that answered"
  while read -r _ _ from; do assert_eq "$from" "$own" "source address seen by the task"; done <"$WORK/answers"
done
assert_contains "$(d 2 exec probe socat -t 10 - TCP4:site:80 </dev/null)" "$own"
assert_contains "$(echo hello | d 2 exec -i probe socat -t 10 - UDP:site:80)" "$own"
on 2 ip netns exec weave tcpdump -nl -i any -c 1 'icmp[icmptype] == icmp-echo' >"$WORK/echo" 2>"$WORK/capture" &
capture=$!
wait_for 10 grep -q 'listening on' "$WORK/capture"
# One at a time: with a count, `ping` waits for the last reply only as long as earlier ones took.
for _ in {1..20}; do inside 2 probe ping -q -c 1 -w 10 "$vip" >/dev/null; done
wait $capture
assert_contains "$(cat "$WORK/echo")" "IP $own > "

scenario 'the virtual IP is never resolved with ARP, and the client has no extra address'
assert_eq "$(inside 2 probe ip -o -4 address show | grep -cF "${own%.*}.")" 1 "addresses of the client on the network"
assert_omits "^$vip " inside 2 probe ip neighbour show

scenario 'SCTP, where the kernel tracks it'
for number in 1 2 3; do
  task=$(task_container $number site)
  client $number "$task" sctp-server "$(address $number "$task" web)" 80 - >"$WORK/sctp$number" &
done
sctp_answers() { client 2 probe sctp "$vip" 80 60 >"$WORK/sctp"; }
wait_for 10 sctp_answers
cat "$WORK/sctp"
assert_eq "$(wc -l <"$WORK/sctp")" 3 "tasks that answered by SCTP"
assert_eq "$(sort -u "$WORK"/sctp[123])" "$own" "SCTP source address seen by the tasks"
for number in 1 2 3; do on $number pkill -f sctp-server; done

scenario 'from tasks, including hairpin connections to themselves'
for number in 1 2 3; do
  task=$(task_container $number site)
  has_answers $number "$task" "$vip" 60 3 || fail "not all tasks answer those on host $number"
done

scenario "from behind a container, as with a VPN server's clients or Docker-in-Docker"
on 2 ip netns add behind
inside 2 probe sh -ec 'ip link add behind type veth peer name eth0 netns behind
  ip address add 10.99.0.1/24 dev behind
  ip link set behind up
  sysctl -qw net.ipv4.ip_forward=1
  nft "add table ip router; add chain ip router out { type nat hook postrouting priority 100; }
    add rule ip router out ip saddr 10.99.0.0/24 masquerade"'
on 2 ip netns exec behind sh -ec 'ip address add 10.99.0.2/24 dev eth0
  ip link set eth0 up
  ip route add default via 10.99.0.1'
for protocol in count udp; do
  on 2 ip netns exec behind python3 "$CLIENTS/client.py" $protocol "$vip" 80 60 | tee "$WORK/answers"
  assert_eq "$(wc -l <"$WORK/answers")" 3 "tasks that answered from behind a container"
done
on 2 ip netns delete behind

scenario 'from a container that has just started'
assert_contains "$(d 3 run --rm --network web lab socat -t 10 - "TCP:$vip:80" </dev/null)" "10."

scenario 'connections are distributed evenly'
d 1 service scale -d site=10 >/dev/null
wait_for 60 has_ready_tasks 2 site 10
# A task is ready once it is running, which is before it listens.
wait_for 10 has_answers 2 probe "$vip" 200 10
for protocol in count udp; do
  client 2 probe $protocol "$vip" 80 10000 >"$WORK/spread"
  assert_eq "$(wc -l <"$WORK/spread")" 10 "tasks that answered"
  uneven=$(spread "$WORK/spread")
  echo "figure: 10,000 over 10 tasks, $protocol: $(sort -n "$WORK/spread" | awk 'NR == 1 {low = $1} END {print low " to " $1}'), $uneven % from the mean at most"
  assert_at_most "${uneven%.*}" 19 "deviation from the mean in per cent"
done

scenario 'status and metrics'
client_start 2 probe "$WORK/flow" "$vip" 20
shown=$(weave 2 status services)
metrics=$(on 2 curl -sf --max-time 5 http://127.0.0.1:6782/metrics)
client_stop 2 "$WORK/flow"
echo "$shown"
metric() { sed -n "s/^weave_service_$1{service=\"site\",.*$2} //p" <<<"$metrics"; }
assert_eq "$(metric tasks 'ready="true"')" 10 "tasks that are ready, in the metrics"
[[ $(metric connections '"') -gt 0 ]] || fail "no connections in the metrics"
assert_contains "$shown" CONNECTIONS
assert_eq "$(grep -c ' ready ' <<<"$shown")" 10 "tasks shown as ready"
report 2 | jq -e '[.services[].tasks[].connections] | add > 0' >/dev/null || fail "no connections counted"
# On a busy host, the load balancer may respond too late to be included in a report.
has_counted() { connections=$(report 1 | jq '[.services[].tasks[].connections] | add') && [[ $connections == [0-9]* ]]; }
wait_for 20 has_counted
assert_eq "$connections" 0 "connections of a host without clients"

scenario 'counting many connections takes little memory'
process=/proc/$(daemon_pid 2)
peak_kb() { on 2 awk '/^VmHWM:/ {print $2}' "$process/status"; }
has_counted_flows() { report 2 | jq -e '[.services[].tasks[].connections] | add >= 30000' >/dev/null; }
# This resets the peak (proc_pid_clear_refs(5)).
on 2 sh -c "echo 5 >$process/clear_refs"
before=$(peak_kb)
inside 2 probe sysctl -q net.netfilter.nf_conntrack_udp_timeout=600
inside 2 probe bash -c "for port in {10000..42000}; do echo >/dev/udp/$vip/\$port; done"
wait_for 60 has_counted_flows
assert_at_most $(($(peak_kb) - before)) 8192 "growth of the daemon's peak memory use in kB"
