#!/usr/bin/env bash
# After `weave launch`, the server has port 53 only for the containers of `weave dns-args`. Another DNS
# server gets that port, even if its clients name it by Docker's bridge and start first.
. "$(dirname "$0")/../../lib/names.sh"
. "$LIB/launch.sh"

has_no_server() { prints '' on 1 ss -Hlun 'src 172.17.0.1:53'; }
resolves_itself() { prints "NOERROR $(address 1 "$1" weave)" dns_query_in 1 "$1" "$1.weave.local"; } # CONTAINER

launch_up 1
run 1 plain weave --restart always --dns 172.17.0.1
stays $STABLE_SECONDS has_no_server
wait_for 10 has_warning 1 dns-not-listening 'has the DNS server 172.17.0.1, but nothing is listening'

scenario 'from `weave dns-args` until the last client has gone, also after a reboot'
dns_run 1 client weave --restart always
dns_serves 1 || fail 'the server is not listening'
wait_for 5 resolves_itself client
lab reboot 1
wait_for 30 resolves_itself client
d 1 stop client >/dev/null
wait_for 15 has_no_server
d 1 start client >/dev/null
wait_for 10 resolves_itself client

scenario 'a published port gets the address that the server releases'
answers_at() { prints "NOERROR $EXTERNAL" on 1 python3 -S "$CLIENTS/dns.py" ask "$1" example.org A tcp; } # ADDRESS
run 1 pihole weave --label works.weave.publish=53,53/udp
# In the container's PID namespace, the server ends with the container.
in_container 1 pihole -p python3 -S "$CLIENTS/dns.py" serve 0.0.0.0 || true &
wait_for 10 answers_at $UNDERLAY.1
wait_for 5 resolves_itself client
d 1 rm -f client >/dev/null
wait_for 20 answers_at 172.17.0.1
wait_for 5 prints $EXTERNAL resolves 1 plain example.org
wait_for 10 has_no_warning 1 dns-not-listening 'nothing is listening'
d 1 rm -f pihole >/dev/null
wait_for 15 prints '' on 1 ss -Hlun 'sport = 53'

scenario "beside another server and its clients"
run 1 pihole bridge --restart always -p 53:53/udp -p 53:53
has_yielded() { weave 1 status dns | matches '172.17.0.1:53: Address already in use at the last attempt'; }
assert_refused 'Address already in use' weave 1 dns-args
wait_for 10 has_yielded
launch 1 >/dev/null 2>&1
d 1 stop -t 0 pihole >/dev/null
stays $STABLE_SECONDS has_no_server
d 1 start pihole >/dev/null
lab reboot 1
for container in pihole plain; do wait_for 30 d 1 exec $container true; done
wait_for 10 has_yielded
assert_no_warnings 1

scenario 'an explicit setting'
d 1 rm -f pihole plain >/dev/null
launch 1 --dns >/dev/null 2>&1
dns_serves 1 || fail 'the server is not listening'
launch_down
