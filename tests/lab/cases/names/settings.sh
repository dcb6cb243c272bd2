#!/usr/bin/env bash
# weaveDNS settings: forwarding to the host's name servers, a custom domain, subdomains, large
# responses, and disabling the server.
. "$(dirname "$0")/../../lib/names.sh"

dns_up 2 WEAVE_DNS_DOMAIN=my.test. WEAVE_DNS_TTL=5
lab plugin 2 disable -f
lab plugin 2 set WEAVE_DNS_DOMAIN=my.test
lab plugin 2 enable
mesh_ready 2
wait_for 10 dns_serves 2
local_network 2 web 10.40

# Host 2 acts as an upstream server for host 1, whose first upstream does not respond.
on 2 python3 "$CLIENTS/dns.py" serve $UNDERLAY.2 2>"$WORK/dns-upstream" &
upstream=$!
trap 'kill $upstream 2>/dev/null || true' EXIT
on 1 sh -c "printf 'nameserver $UNDERLAY.99\nnameserver 172.17.0.1\nnameserver $UNDERLAY.2\n' >/etc/resolv.conf"
has_upstream() { report 1 | jq -e --arg s "$UNDERLAY.2:53" '.dns.upstreams | index($s)' >/dev/null; }
wait_for 10 has_upstream
assert_omits 172.17.0.1 value 1 '{{json .dns.upstreams}}'
dns_run 1 asker web --hostname asker.sub.my.test
wait_for 10 prints "NOERROR 203.0.113.7" dns_query_in 1 asker example.org
for kind in A MX TXT PTR; do
  direct=$(on 1 python3 "$CLIENTS/dns.py" ask $UNDERLAY.2 Example.org $kind)
  prints "$direct" dns_query_in 1 asker Example.org $kind
  prints "$direct" dns_query_in 1 asker Example.org $kind tcp
done
assert_eq "$(resolves 1 asker example.org)" 203.0.113.7 "through Docker's own DNS"

# Queries for the local domain are not forwarded.
prints NXDOMAIN dns_query_in 1 asker nobody.my.test
prints "NOERROR $(address 1 asker web)" dns_query 1 asker.sub.my.test
prints NOERROR dns_query 1 sub.my.test
assert_eq "$(weave 2 dns-lookup asker)" "$(address 1 asker web)"
assert_eq "$(on 1 python3 "$CLIENTS/dns.py" ttl "$(dns_server 1)" asker.sub.my.test)" 5 'TTL'

# Short names are searched in the container's subdomain first.
run 2 far web --hostname far.sub.my.test
run 2 near web
assert_contains "$(weave 1 dns-args -h x.sub.my.test)" "--dns-search=sub.my.test --dns-search=my.test"
run 1 x1 web $(weave 1 dns-args -h x.sub.my.test)
run 1 x2 web $(weave 1 dns-args --dns-search sub.my.test)
for container in x1 x2; do wait_for 3 prints "$(address 2 far web)" resolves 1 $container far; done
wait_for 3 prints "$(address 2 near web)" resolves 1 x1 near

# Timeouts of the first upstream are counted.
failures() { on 1 curl -sf http://127.0.0.1:6782/metrics | grep "^weave_dns_upstream_failures_total{server=\"$1:53\"}"; }
failures $UNDERLAY.99 | matches ' [1-9]' || fail 'upstream timeouts are not counted'

# Fifty addresses are truncated over plain UDP, and complete with EDNS or TCP.
weave 2 dns-add $(printf '198.51.100.%s ' $(seq 50)) -h many
has_many() { [[ $(dns_query "$1" many.my.test A tcp | wc -w) == 51 ]]; }
wait_for 5 has_many 1
assert_contains "$(dns_query 1 many.my.test A udp)" "NOERROR tc"
assert_eq "$(dns_query 1 many.my.test A udp 4096 | wc -w)" 51
assert_eq "$(resolves 1 asker many.my.test | wc -w)" 50 "addresses in the container"

# Without upstreams, external queries get SERVFAIL and local names still resolve.
on 1 sh -c "echo 'nameserver 172.17.0.1' >/etc/resolv.conf"
no_upstream() { [[ $(report 1 | jq -c .dns.upstreams) == '[]' ]]; }
wait_for 10 no_upstream
for over in udp tcp; do wait_for 5 prints SERVFAIL dns_query_in 1 asker example.org A $over; done
prints "NOERROR $(address 1 asker web)" dns_query_in 1 asker asker.my.test

# weaveDNS is disabled.
lab plugin 1 disable -f
lab plugin 1 set EXTRA_ARGS=--no-dns
lab plugin 1 enable
answers() { report "$1" >/dev/null; }
wait_for 10 answers 1
assert_empty weave 1 dns-args
assert_contains "$(weave 1 status dns)" "weaveDNS is disabled"
assert_refused "WEAVE_DNS" weave 1 dns-lookup asker
on 1 sh -c "echo 'nameserver $UNDERLAY.2' >/etc/resolv.conf"
run 1 plain web
assert_eq "$(resolves 1 plain example.org)" 203.0.113.7 'external name without weaveDNS'
