#!/usr/bin/env bash
# Other containers cannot reach a protected one through docker_gwbridge, even without Docker's rules.
# Its published ports, the host and its own connections keep working.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/policy.sh"

gateway_side() { d 1 network inspect docker_gwbridge | jq -r ".[0].Containers[\"$(d 1 inspect -f '{{.Id}}' "$1")\"].IPv4Address" | cut -d/ -f1; }
has_element() { on 1 nft list set bridge weave-gwbridge "$1" | matches -wF "$2"; } # SET ADDRESS
has_table() { on 1 nft list tables | matches weave-gwbridge; }
has_no_table() { omits weave-gwbridge on 1 nft list tables; }
from_host() { on "$1" python3 -S "$CLIENTS/echo.py" "${@:2}"; } # N tcp|udp ADDRESS PORT

swarm_up 2
network 1 web --attachable --subnet 10.40.0.0/16
server 1 open web
server 1 audited web --label works.weave.audit=true
for name in bridged routed; do run 1 $name web; done
run 1 outsider bridge
has_no_table || fail 'a host without protected containers has the table'

server 1 db web --label "$ALLOW=none" -p 8080:80 -p 8080:80/udp
db=$(gateway_side db)
gateway=$(d 1 network inspect -f '{{(index .IPAM.Config 0).Gateway}}' docker_gwbridge)
inside 1 routed ip route add "$db" via "$gateway"
wait_for 5 has_element protected4 "$db"

for protocol in tcp udp; do
  wait_for 15 from_host 1 $protocol "$db" 81
  wait_for 15 from_host 2 $protocol "$UNDERLAY.1" 8080
done
assert_allowed 1 bridged tcp "$UNDERLAY.1" 8080
server 2 remote bridge -p 9090:80
assert_allowed 1 db tcp "$UNDERLAY.2" 9090

# The routing mesh needs IPVS, which not every kernel has, so check only that its sandbox is known.
knows_ingress() { on 1 nft list chain bridge weave-gwbridge bridged | matches 'arp accept'; }
wait_for 15 knows_ingress

assert_shielded() {
  for client in bridged routed outsider; do assert_denied 1 $client udp "$db" 81; done
  for name in open audited; do assert_allowed 1 bridged tcp "$(gateway_side $name)" 81; done
}
# Without this, the client's ARP would fail instead of its packets being dropped.
inside 1 bridged ip neigh replace "$db" dev eth1 lladdr "$(d 1 exec db cat "/sys/class/net/$(interface 1 db "$db")/address")"
on 1 nft flush ruleset
wait_for 5 has_table
assert_shielded

kill_daemon 1
assert_denied 1 bridged udp "$db" 81
wait_for 30 has_connections 1 1
wait_for 5 has_element protected4 "$db"
assert_shielded
has_no_warning 1 policy-gap docker_gwbridge

d 1 rm -f db >/dev/null
wait_for 5 has_no_table
