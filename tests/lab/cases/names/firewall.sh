#!/usr/bin/env bash
# A firewall that drops input affects only the containers that were started with `weave dns-args`.
# The documented commands let them reach the server, also if a VPN captures the responses. Containers
# keep resolving external names while the daemon is stopped.
. "$(dirname "$0")/../../lib/names.sh"
. "$(dirname "$0")/../../lib/proxy.sh"

asks_server() { prints "NOERROR $(address 1 proxied weave)" dns_query_in 1 plain proxied.weave.local; }

# Shows that the server is out of reach until the commands have run.
is_cured_by() { # COMMANDS
  assert_unanswered dns_query_in 1 plain proxied.weave.local
  on 1 sh -ec "$1"
  wait_for 5 asks_server
}

lab_up 1
serve_external_names

scenario "iptables; a rule for docker0 is not enough"
on 1 sh -ec 'iptables -A INPUT -i lo -j ACCEPT
  iptables -A INPUT -i docker0 -j ACCEPT
  iptables -A INPUT -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT
  iptables -P INPUT DROP'
launch 1 >/dev/null
p 1 run -d --name proxied lab >/dev/null
wait_for 5 names 1 proxied example.org $EXTERNAL
dns_run 1 plain weave
wait_for 5 names 1 proxied plain.weave.local "$(address 1 plain weave)"
is_cured_by 'iptables -I INPUT -d 172.17.0.1 -p udp --dport 53 -j ACCEPT'

scenario "nftables"
on 1 nft 'add table inet site
  add chain inet site incoming { type filter hook input priority 10; }
  add rule inet site incoming iifname lo accept
  add rule inet site incoming ct state established accept
  add rule inet site incoming reject'
is_cured_by "nft insert rule inet site incoming ip daddr 172.17.0.1 meta l4proto '{ udp, tcp }' th dport 53 accept"

scenario "a VPN routes everything to its exit node"
on 1 sh -ec 'ip link add vpn0 up type veth peer name vpn1
  ip link set vpn1 up
  ip route add default dev vpn0 table 52
  ip rule add priority 5270 lookup 52'
is_cured_by "ip rule add to $(d 1 network inspect -f '{{(index .IPAM.Config 0).Subnet}}' docker_gwbridge) lookup main"
on 1 ip link delete vpn0

scenario "the daemon is stopped"
weave 1 stop
for container in proxied plain; do wait_for 5 names 1 $container example.org $EXTERNAL; done

scenario "another server has the default address"
on 1 python3 "$CLIENTS/dns.py" serve 172.17.0.1 2>/dev/null &
wait_for 5 on 1 python3 -S "$CLIENTS/dns.py" ask 172.17.0.1 example.org A tcp
d 1 kill plain >/dev/null
launch 1 >/dev/null
wait_for 5 names 1 proxied proxied.weave "$(address 1 proxied weave)"
has_no_warning 1 dns-not-intercepted weaveDNS || fail "unexpected warning: $(warning_lines 1)"
assert_refused 'Address already in use' weave 1 dns-args
launch_down
