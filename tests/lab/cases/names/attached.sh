#!/usr/bin/env bash
# DNS records for `weave attach` and `weave expose`. They are visible only on their segment, last as
# long as the attachment and survive restarts. Only containers and the host may query them.
. "$(dirname "$0")/../../lib/names.sh"
. "$(dirname "$0")/../../lib/launch.sh"

launch_up 2 --dns
for number in 1 2; do wait_for 10 dns_serves $number; done
answered() { dns_query "$1" "$2.weave.local"; }

# The containers start on Docker's default bridge, so they can send queries before being attached.
for number in 1 2; do
  d $number run -d --name c$number $(weave $number dns-args -h foo$number.weave.local) lab >/dev/null
done
prints NXDOMAIN answered 2 c1
one=$(weave 1 attach net:10.60.0.0/16 c1) two=$(weave 2 attach net:10.60.0.0/16 c2)
begin=$(now_ms)
for name in c1 foo1; do wait_for 3 prints "NOERROR $one" answered 2 $name; done
echo "names of an attached container after $(($(now_ms) - begin)) ms"
wait_for 3 prints "$one" resolves 2 c2 c1
wait_for 3 prints "$one" resolves 2 c2 foo1.weave.local
wait_for 5 reaches 2 c2 "$(resolves 2 c2 foo1)"
assert_contains "$(weave 2 status dns)" c1.weave.local

# On the network `weave` of the legacy driver.
dns_run 1 n1 weave
wait_for 3 prints "NOERROR $(address 1 n1 weave)" answered 2 n1
d 1 rm -f n1 >/dev/null
wait_for 3 prints NXDOMAIN answered 2 n1

# A second address, an attachment without DNS, and a segment that the client is not on.
more=$(weave 1 attach net:10.61.0.0/16 c1)
wait_for 3 prints "NOERROR $(printf '%s\n' "$one" "$more" | sort | paste -sd' ')" answered 1 c1
prints "NOERROR $one" dns_query_in 2 c2 c1.weave.local
plain 1 c3
weave 1 attach --without-dns net:10.60.0.0/16 c3 >/dev/null
weave 1 dns-add 10.60.9.9 -h marker
wait_for 3 prints "NOERROR 10.60.9.9" answered 2 marker
prints NXDOMAIN answered 2 c3
assert_refused 'docker run --add-host' weave 1 attach --rewrite-hosts c3

# A name for the exposed host.
host=$(weave 1 expose net:10.60.0.0/16 -h gate)
wait_for 3 prints "NOERROR $host" dns_query_in 2 c2 gate.weave.local
wait_for 5 reaches 2 c2 "$(resolves 2 c2 gate)"
assert_eq "$(weave 1 expose net:10.60.0.0/16 --name door.weave.local)" "$host" 'the address exposed again'
wait_for 3 prints "NOERROR $host" answered 2 door
prints "NOERROR $host" answered 2 gate
assert_refused 'in the domain' weave 1 expose -h weave.local
reverse=$(awk -F. '{print $4 "." $3 "." $2 "." $1 ".in-addr.arpa"}' <<<"$host")
prints "NOERROR door.weave.local. gate.weave.local." dns_query 2 "$reverse" PTR

# Records survive a daemon crash and a reboot.
kill_daemon 1
wait_for 15 has_connections 1 1
recovers 10 prints "NOERROR $one" dns_query_in 2 c2 c1.weave.local
wait_for 10 prints "NOERROR $host" answered 2 gate
lab reboot 1
wait_for 60 has_connections 1 1
recovers 10 prints "NOERROR $host" answered 2 gate
recovers 10 prints NXDOMAIN answered 2 c1

# Detach and hide remove the records.
d 1 start c1 >/dev/null
assert_eq "$(weave 1 attach net:10.60.0.0/16 c1)" "$one"
wait_for 3 prints "NOERROR $one" answered 2 c1
weave 1 detach net:10.60.0.0/16 c1
wait_for 3 prints NXDOMAIN answered 2 c1
weave 1 hide
for name in gate door; do wait_for 3 prints NXDOMAIN answered 2 $name; done

# Queries from another host are ignored, although it can reach the listen address.
weave 1 stop
launch 1 --dns-listen-address $UNDERLAY.1 $UNDERLAY.2 >/dev/null
wait_for 10 dns_serves 1
prints "NOERROR 10.60.9.9" answered 1 marker
for over in udp tcp; do
  TIMEOUT=3 assert_unanswered on 2 python3 -S "$CLIENTS/dns.py" ask $UNDERLAY.1 marker.weave.local A $over
done
weave 1 dns-remove 10.60.9.9 -h marker
launch_down
