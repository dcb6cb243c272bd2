#!/usr/bin/env bash
# Private addresses, reverse lookups, extra hosts and DNS servers work or are refused with a remedy, and
# a trace changes nothing.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/egress.sh"

mesh_up 1
internet_up
on 1 socat TCP-LISTEN:7000,fork,reuseaddr PIPE 2>/dev/null &
network 1 web --internal --subnet 10.40.0.0/16

restricted 1 app web 'api.example, db.corp.example:7000, private vip.corp.example:7000, private docker.corp.example:7000' \
  --dns-search corp.example
explains() { [[ $(weave 1 trace "${@:2}" 2>&1) == *"$1"* ]]; } # TEXT CONTAINER TO
assert_flow() { has_flow 1 "$1" || fail "no flow $1: $(recorded_flows 1)"; }

scenario 'a trace opens nothing, and leaves no flows'
for to in api.example{,:7000,:7000/udp} vip:7000; do wait_for 10 weave 1 trace app "$to"; done
wait_for 10 explains 'closed until the container looks up the name' app api.example:7000
wait_for 10 explains 'write `private db.corp.example:7000`' app db:7000
wait_for 10 explains 'it belongs to this host; to allow it, write `172.17.0.1:7000`' app docker:7000
wait_for 10 explains 'the name nas.corp.example is not in' app nas:7000
wait_for 10 explains 'MX records: the name b.cdn.example is not in' app api.example:25
# Engine 26 tries to forward unlisted names from inside the container, which the gateway denies.
own_flows() { recorded_flows 1 | sed "\| $UNDERLAY.254 *53/udp *denied |d"; }
assert_omits '^app ' own_flows
assert_contains "$(weave 1 policy suggest)" "$EGRESS=none"
assert_prohibited 1 app TCP:$API:7000

scenario 'an outbound rule is not the remedy for a container on another network'
network 1 other --subnet 10.41.0.0/16
run 1 stranger other
assert_exit 5 'give them a network in common' weave 1 trace app stranger:7000
if explains egress app stranger:7000; then fail 'the trace blames outbound policy'; fi
assert_omits 'stranger|10\.41\.' own_flows
d 1 rm -f stranger >/dev/null
d 1 network rm other >/dev/null

scenario 'only an open address has a reverse name, and every denied lookup is listed'
reverse() { ask 1 app 127.0.0.11 7.0.99.10.in-addr.arpa PTR; }
wait_for 5 prints NXDOMAIN reverse
assert_omits in-addr cat "$WWW/queries"
assert_connects 1 app TCP4:vip.corp.example:7000
wait_for 5 prints 'NOERROR sql01.corp.example.' reverse
assert_unknown 1 app nas.home.arpa
assert_flow 'app 10.99.0.7 (reverse lookup) 53/udp denied'
assert_flow 'app nas.home.arpa (lookup) 53/udp denied'

scenario 'a name opens a private address only on request, and never that of the host'
for name in db docker; do assert_prohibited 1 app TCP4:$name.corp.example:7000; done
assert_flow 'app private db.corp.example 7000/tcp denied'
assert_contains "$(weave 1 policy suggest)" 'private vip.corp.example:7000'

scenario 'extra hosts'
restricted 1 hosts web 'host.docker.internal:7000, nas.example:7000' --add-host host.docker.internal:host-gateway \
  --add-host nas.example:10.99.0.8 --add-host unlisted.example:10.99.0.9
for name in host.docker.internal nas.example; do assert_connects 1 hosts TCP4:$name:7000; done
for to in nas.example:7001 unlisted.example:7000; do assert_prohibited 1 hosts TCP4:$to; done
assert_flow 'hosts host.docker.internal 7000/tcp allowed'
d 1 exec hosts sh -c "echo $EVIL nas.example >/etc/hosts"
assert_prohibited 1 hosts TCP4:nas.example:7000
wait_for 10 explains "from the source's /etc/hosts" hosts nas.example:7000

scenario 'a DNS server on the same network'
d 1 run -d --name pihole --init --network web --ip 10.40.9.53 --label "$EGRESS=$CLIENT:53/udp" --label "$PUBLISH=$UNDERLAY.1:53/udp" \
  lab socat -t 10 UDP-RECVFROM:53,fork UDP:$CLIENT:53 >/dev/null
for server in 10.40.9.53 127.0.0.1; do
  assert_refused "publish that server's port 53" d 1 run --rm --network web --label $EGRESS=api.example --dns $server lab true
done
restricted 1 client web api.example:7000 --dns $UNDERLAY.1
wait_for 20 connects 1 client TCP4:api.example:7000
assert_nothing_got_out
