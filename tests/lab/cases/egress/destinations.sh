#!/usr/bin/env bash
# The label opens what it lists and nothing else, and flows, suggestions and traces explain that.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/egress.sh"

mesh_up 1
internet_up
on 1 ip address add 192.0.2.1/32 dev eth0
on 1 ip route add local 192.0.2.64/26 dev lo
serve host 7000 on 1
network 1 web --internal --subnet 10.40.0.0/16 --ipv6 --subnet fd40::/64

LIST='api.example:7000, api.example:7000/udp, *.pkg.example, private db.corp.example:7000, private meta.corp.example:7000, 198.51.100.64/31:7001'
restricted 1 app web "$LIST" --label "$ALLOW=none" --dns-search corp.example --dns-option ndots:5
restricted 1 wide web 'internet:7000'
server 1 store web --network-alias api.pkg.example
# Engines before 27 do not masquerade IPv6.
versions=(4)
if has_ip6tables 1; then versions+=(6); fi

scenario 'names, addresses and ports'
wait_for 10 connects 1 app TCP4:api.example:7000
for version in "${versions[@]}"; do
  for protocol in TCP UDP; do
    wait_for 10 connects 1 app "$protocol$version:api.example:7000"
    assert_prohibited 1 app "$protocol$version:api.example:7001"
  done
done
assert_connects 1 app TCP:198.51.100.65:7001
for to in $EVIL "[$EVIL6]" 198.51.100.65 $METADATA 192.0.2.1 172.17.0.1; do assert_prohibited 1 app "TCP:$to:7000"; done
assert_eq "$(d 1 exec app sh -c 'for i in $(seq 20); do echo | socat -t 30 - "$0" 2>&1; done; true' UDP:$EVIL:7000 | grep -c 'No route')" 20
assert_refused 'Network is unreachable' d 1 exec store socat -u /dev/null TCP:$API:7000

scenario 'aliases, wildcards, search domains and large answers'
for name in files.pkg.example deep.er.pkg.example big.pkg.example db.corp.example; do assert_connects 1 app TCP4:$name:7000; done
# The server of this name rejects EDNS.
assert_connects 1 app TCP4:old.pkg.example:7000
for name in x.evil.example pkg.example notpkg.example b.cdn.example; do assert_unknown 1 app $name; done
assert_eq "$(lookup 1 app big.pkg.example | wc -l)" 300 'addresses of a large answer'
assert_contains "$(ask 1 app 127.0.0.11 big.pkg.example)" 'NOERROR tc 198.51.101.'
assert_eq "$(internet_client 1 app fresh 500 7000)" 0 'failed connections to new addresses'
for name in store api.pkg.example; do assert_eq "$(lookup 1 app $name)" "$(address 1 store web)" "address of $name"; done
assert_connects 1 app TCP:store:80

scenario 'answers with addresses that are not public'
for name in lan.pkg mapped.pkg meta.pkg host.pkg meta.corp; do assert_prohibited 1 app "TCP:$name.example:7000"; done
assert_connects 1 wide TCP4:notpkg.example:7000
for to in lan.pkg.example $METADATA 192.0.2.1 $UNDERLAY.1; do assert_prohibited 1 wide "TCP:$to:7000"; done

scenario 'addresses at which the host receives, although no interface has them'
restricted 1 lan web 'private *.corp.example'
assert_connects 1 lan TCP4:db.corp.example:7000
for to in TCP4:local UDP4:broadcast UDP6:anycast; do assert_prohibited 1 lan $to.corp.example:7000; done
assert_prohibited 1 wide TCP:192.0.2.77:7000

scenario "one container's answers open nothing for another, or for its successor"
restricted 1 first web 'api.example:7000' --ip 10.40.9.9
assert_prohibited 1 first TCP:$API:7000
assert_connects 1 first TCP4:api.example:7000
d 1 run -d --name sidecar --network container:first lab >/dev/null
assert_connects 1 sidecar TCP:$API:7000
assert_prohibited 1 sidecar TCP:$EVIL:7000
d 1 rm -f sidecar first >/dev/null
restricted 1 second web 'api.example:7000' --ip 10.40.9.9
assert_prohibited 1 second TCP:$API:7000

scenario 'a second network'
assert_connects 1 second TCP4:api.example:7000
network 1 back --internal --subnet 10.41.0.0/16 -o works.weave.dns=false
d 1 network connect back second
d 1 network disconnect web second
assert_connects 1 second TCP:$API:7000
assert_prohibited 1 second TCP:$EVIL:7000
assert_connects 1 second TCP4:api.example:7000
assert_unknown 1 second x.evil.example

scenario 'a port in, but nothing out'
backend 1 www web --label $EGRESS=none --label $PUBLISH=8080:80
assert_response "www $CLIENT" outside "tcp $UNDERLAY.1 8080"
assert_prohibited 1 www TCP:$CLIENT:7000
assert_prohibited 1 app TCP:$UNDERLAY.1:8080
assert_nothing_got_out

scenario 'flows and traces'
for flow in 'api.example 7000/tcp allowed' 'api.example 7001/udp denied' "$EVIL 7000/tcp denied" 'x.evil.example (lookup) 53/udp denied'; do
  has_flow 1 "app $flow" || fail "no flow $flow: $(recorded_flows 1)"
done
assert_exit 0 'egress     allowed' weave 1 trace app api.example:7000
assert_exit 0 'egress     allowed' weave 1 trace app api.example:7000/udp
assert_exit 4 'denied: the name x.evil.example is not in' weave 1 trace app x.evil.example:443
assert_exit 4 'denied: the port is not in' weave 1 trace app api.example:443
assert_exit 4 'write `private lan.pkg.example:7000`' weave 1 trace app lan.pkg.example:7000
assert_exit 4 "denied: the address $EVIL is not in" weave 1 trace app $EVIL:7000
assert_exit 5 'does not resolve' weave 1 trace app missing.pkg.example:7000
assert_contains "$(weave 1 status policy)" "$LIST"
assert_no_warnings 1
assert_report_matches_schema 1

scenario 'a suggestion from a container that has exited'
read -ra job <<<"$(member_of shop/job)"
work="set -e; for to in TCP4:files.pkg.example:7000 TCP:198.51.100.77:7001 UDP4:api.example:7000 TCP4:meta.corp.example:7000; do
  echo | socat -u - \$to; done"
d 1 run --rm --network web "${job[@]}" --label "$EGRESS=*" lab sh -c "until getent hosts api.example; do sleep 1; done; $work; ping -c 1 $UNDERLAY.254"
label=$(weave 1 policy suggest shop | sed -n "s/^ *$EGRESS: \"\(.*\)\"/\1/p")
assert_eq "$label" "api.example:7000/udp, files.pkg.example:7000, meta.corp.example, $METADATA:7000, 198.51.100.77:7001"
restricted 1 job web "$label" "${job[@]}"
wait_for 5 d 1 exec job sh -c "$work"
