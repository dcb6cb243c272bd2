#!/usr/bin/env bash
# The reverse lookup of a container that is starting on another host waits for its name. If that takes
# too long, it fails, but never gets the upstream server's response. names/mariadb has a real server.
. "$(dirname "$0")/../../lib/names.sh"

dns_up 2
serve_external_names
local_network 2 web 10.41 --ipv6 --subnet fd41::/64
run 1 db web

# Docker reports a container only after its runtime has started it.
add_slow_runtime 2 "0; until [ -e $WORK/released ] || [ ! -d $WORK ]; do sleep 0.2; done" start runc
run 2 client web --runtime slow --ip 10.41.2.7 --ip6 fd41::2:7 &
starting=$!
wait_for 10 prints SERVFAIL reverse_in 1 db 127.0.0.11 10.41.2.7
wait_for 5 prints SERVFAIL reverse_in 1 db 172.17.0.1 fd41::2:7

touch "$WORK/released"
wait $starting
wait_for 5 prints 'NOERROR client.web.' reverse_in 1 db 127.0.0.11 fd41::2:7
wait_for 5 prints 'NOERROR client.weave.local.' reverse_in 1 db 172.17.0.1 10.41.2.7

scenario 'an unused address is left to the upstream server'
for server in 127.0.0.11 172.17.0.1; do
  wait_for 5 prints 'NOERROR external.example.org.' reverse_in 1 db $server 10.41.2.99 tcp
done
