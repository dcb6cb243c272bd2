#!/usr/bin/env bash
# Docker keeps listing the address of a connect that the driver has refused, although the next
# container gets it (tests/findings/refused_connect_keeps_its_address.sh). No name may lead there.
. "$(dirname "$0")/../../lib/names.sh"

mesh_up 1
serve_external_names
local_network 1 web 10.40
run 1 probe web
run 1 first bridge --label works.weave.allow=api:http

ask() { in_container 1 probe python3 -S "$CLIENTS/dns.py" ask 127.0.0.11 "$1"; } # NAME

scenario "the connect is refused, and another container takes the address"
assert_refused "works.weave.allow" d 1 network connect web first
run 1 second web
second=$(address 1 second web)
# Engine 29 lists nothing for the first container.
listed=$(d 1 inspect -f '{{with index .NetworkSettings.Networks "web"}}{{.IPAddress}}{{end}}' first)
echo "Docker lists '$listed' for the first container, and $second for the second"

scenario "the daemon restarts, and reads Docker's records again"
kill_and_replace_daemon 1
wait_for 20 prints "NOERROR $second" ask second.weave.local
# An unknown name is left to Docker, which forwards it.
prints "NOERROR $EXTERNAL" ask first.weave.local
