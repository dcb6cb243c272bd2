#!/usr/bin/env bash
# After `weave launch`, the server has port 53 only while a container needs it. A DNS server with
# `-p 53:53` keeps that port through its restarts, even if containers name it by Docker's bridge.
. "$(dirname "$0")/../../lib/names.sh"
. "$LIB/launch.sh"

has_no_server() { prints '' on 1 ss -Hlun 'src 172.17.0.1:53'; }
resolves_itself() { prints "NOERROR $(address 1 "$1" weave)" dns_query_in 1 "$1" "$1.weave.local"; } # CONTAINER

launch_up 1
run 1 plain weave
stays $STABLE_SECONDS has_no_server

scenario 'from `weave dns-args` until the last client has gone, also after a reboot'
dns_run 1 client weave --restart always
dns_serves 1 || fail 'the server is not listening'
wait_for 5 resolves_itself client
lab reboot 1
wait_for 30 resolves_itself client
d 1 rm -f client >/dev/null
wait_for 15 has_no_server

scenario "beside another server and its clients"
run 1 pihole bridge --restart always -p 53:53/udp -p 53:53
run 1 client weave --restart always --dns 172.17.0.1
has_yielded() { weave 1 status dns | matches '172.17.0.1:53: Address already in use at the last attempt'; }
wait_for 10 has_yielded
assert_refused 'Address already in use' weave 1 dns-args
launch 1 >/dev/null 2>&1
d 1 stop -t 0 pihole >/dev/null
stays $STABLE_SECONDS has_no_server
d 1 start pihole >/dev/null
lab reboot 1
for container in pihole client; do wait_for 30 d 1 exec $container true; done
wait_for 10 has_yielded
assert_no_warnings 1

scenario 'an explicit setting'
d 1 rm -f pihole client >/dev/null
launch 1 --dns >/dev/null 2>&1
dns_serves 1 || fail 'the server is not listening'
launch_down
