#!/usr/bin/env bash
# weaveDNS on three hosts. Container names, hostnames and aliases resolve on every host,
# case-insensitively, forward and reverse, and only within their segment. Records are removed with
# their container. `weave dns-add` adds records for arbitrary addresses.
. "$(dirname "$0")/../../lib/names.sh"

dns_up 3
local_network 3 web 10.40
assert_eq "$(weave 1 dns-args)" "--dns=172.17.0.1 --dns=$UNDERLAY.254 --dns-search=weave.local --dns-option=ndots:1"
assert_empty weave 1 dns-args --without-dns
assert_eq "$(weave 1 dns-args --name foo)" \
  "--dns=172.17.0.1 --dns=$UNDERLAY.254 --hostname=foo --domainname=weave.local --dns-search=weave.local --dns-option=ndots:1"

dns_run 2 asker web --add-host added:203.0.113.9
dns_run 1 c1 web --hostname foo.weave.local --network-alias shop
foo=$(address 1 c1 web)
begin=$(now_ms)
for name in foo.weave.local foo c1.weave.local c1 shop.weave.local FOO.Weave.Local; do
  wait_for 3 prints "$foo" resolves 2 asker $name
done
echo "all names after $(($(now_ms) - begin)) ms"
reaches 2 asker "$(resolves 2 asker foo)"
# An alias shared by containers on two hosts. Docker's embedded DNS only knows the local one.
dns_run 3 c3 web --network-alias shop
both=$(printf '%s\n' "$foo" "$(address 3 c3 web)" | sort | paste -sd' ')
for number in 1 3; do wait_for 3 prints "$both" resolves $number c$number shop; done
d 3 rm -f c3 >/dev/null
# A container resolves its own name.
wait_for 2 prints "$foo" resolves 1 c1 foo.weave.local
assert_contains "$(d 2 exec asker getent hosts "$foo")" c1.web
prints "NOERROR $foo" dns_query_in 2 asker fOO.weave.local A
for kind in AAAA MX; do prints NOERROR dns_query_in 2 asker fOO.weave.local $kind; done
prints NXDOMAIN dns_query_in 2 asker nobody.weave.local
assert_eq "$(on 2 python3 "$CLIENTS/dns.py" ttl "$(dns_server 2)" foo.weave.local)" 1 'TTL'
reverse=$(awk -F. '{print $4 "." $3 "." $2 "." $1 ".in-addr.arpa"}' <<<"$foo")
assert_eq "$(resolves 2 asker added)" 203.0.113.9 "address from --add-host"
for name in "$reverse" "${reverse^^}"; do
  prints "NOERROR c1.weave.local. foo.weave.local. shop.weave.local." dns_query 3 "$name" PTR
done

scenario 'the first query of a newly started container succeeds'
assert_eq "$(d 3 run --rm --network web $(weave 3 dns-args) lab getent ahostsv4 foo.weave.local | awk 'NR == 1 {print $1}')" "$foo" "first query"

scenario 'containers only see records of their own segments'
# The host sees all records.
local_network 3 db 10.41
dns_run 3 other db
prints NXDOMAIN dns_query_in 3 other foo.weave.local
prints "NOERROR $(address 3 other db)" dns_query_in 3 other other.weave.local
prints "NOERROR $foo" dns_query 3 foo.weave.local
d 2 network connect db asker
wait_for 3 prints "NOERROR $(address 3 other db)" dns_query_in 2 asker other.weave.local
d 2 network disconnect db asker
wait_for 3 prints NXDOMAIN dns_query_in 2 asker other.weave.local

scenario "manual records for a container, for a container's address and for external addresses"
weave 1 dns-add c1 -h www
weave 1 dns-add "$foo" c1 -h one.weave.local
weave 1 dns-add 203.0.113.1 203.0.113.2 -h out
weave 1 dns-add 2001:db8::1 203.0.113.3 -h both
wait_for 2 prints "NOERROR $foo" dns_query_in 2 asker www.weave.local
wait_for 2 prints "NOERROR $foo" dns_query_in 2 asker one.weave.local
wait_for 2 prints "NOERROR 203.0.113.1 203.0.113.2" dns_query_in 3 other out.weave.local
assert_eq "$(weave 3 dns-lookup out | sort | paste -sd' ')" "203.0.113.1 203.0.113.2"
wait_for 2 prints "NOERROR 203.0.113.3" dns_query_in 3 other both.weave.local
prints "NOERROR 2001:db8::1" dns_query_in 3 other both.weave.local AAAA
weave 1 dns-remove 203.0.113.1 -h out
wait_for 2 prints "NOERROR 203.0.113.2" dns_query 3 out.weave.local
weave 1 dns-remove c1 -h www
wait_for 2 prints NXDOMAIN dns_query 3 www.weave.local
assert_refused "weave.local" weave 1 dns-add c1 -h weave.local
assert_refused "no container" weave 1 dns-add nobody
assert_contains "$(weave 2 status dns)" foo.weave.local
[[ $(weave 2 status dns) =~ 'tombstones: '[1-9] ]] || fail 'no tombstone is counted'
assert_eq "$(weave 3 dns-lookup --json foo)" "[\"$foo\"]"
metrics=$(on 2 curl -sf http://127.0.0.1:6782/metrics)
for metric in 'queries_total{type="A",outcome="found"} [1-9]' 'queries_total{type="A",outcome="unknown"} [1-9]' \
  'entries [1-9]' 'tombstones [1-9]' 'answer_seconds_count [1-9]' 'serving 1'; do
  grep -q "^weave_dns_$metric" <<<"$metrics" || fail "expected $metric in: $(grep dns <<<"$metrics")"
done

scenario 'the server survives malformed queries'
on 2 python3 "$CLIENTS/dns.py" nonsense "$(dns_server 2)" 20000
wait_for 3 prints "NOERROR $foo" dns_query_in 2 asker foo.weave.local

scenario 'when a container is repeatedly replaced, the old records are removed each time'
for round in 1 2 3 4 5; do
  d 1 rm -f c1 >/dev/null
  wait_for 2 prints NXDOMAIN dns_query 2 c1.weave.local
  wait_for 2 prints NXDOMAIN dns_query 3 one.weave.local
  assert_omits c1.weave dns_query 3 "$reverse" PTR
  dns_run 1 c1 web --ip "10.40.1.$((100 + round))"
  wait_for 2 prints "NOERROR 10.40.1.$((100 + round))" dns_query 2 c1.weave.local
done

scenario "a restarted daemon rebuilds the containers' records and keeps manual ones"
dns_run 1 gone web
wait_for 2 prints "NOERROR $(address 1 gone web)" dns_query 2 gone.weave.local
lab plugin 1 disable -f
d 1 rm -f gone >/dev/null
lab plugin 1 enable
wait_for 10 prints NXDOMAIN dns_query 2 gone.weave.local
recovers 10 prints "NOERROR 10.40.1.105" dns_query 2 c1.weave.local
wait_for 10 prints "NOERROR 203.0.113.2" dns_query 2 out.weave.local
wait_for 10 prints "NOERROR 203.0.113.2" dns_query 1 out.weave.local
