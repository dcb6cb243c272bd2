#!/usr/bin/env bash
# A start that has been refused is refused again. Once the cause is gone, the container starts on all
# of its networks, as it was configured. Engine 29 by itself drops the network that has failed.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/egress.sh"

mesh_up 1
network 1 closed --internal --subnet 10.40.0.0/16
network 1 open --subnet 10.41.0.0/16
d 1 network create front >/dev/null

networks() { d 1 inspect -f '{{range $name, $_ := .NetworkSettings.Networks}}{{$name}} {{end}}' "$1" | xargs; } # CONTAINER
assert_stays_refused() { # WORDS CONTAINER
  for _ in 1 2 3; do assert_refused "$1" d 1 start "$2"; done
}

scenario 'outbound policy beside an open network'
d 1 create --name app --network closed --ip 10.40.0.10 --network-alias api --mac-address 02:00:00:00:00:0a \
  --label "$EGRESS=none" lab >/dev/null
d 1 network connect front app
assert_stays_refused 'is not an internal Weave Net network' app

d 1 network disconnect front app
d 1 start app >/dev/null
assert_eq "$(networks app)" closed 'networks after the remedy'
assert_eq "$(address 1 app closed)" 10.40.0.10 'address after the remedy'
assert_eq "$(d 1 exec app cat /sys/class/net/eth0/address)" 02:00:00:00:00:0a 'MAC address after the remedy'
wait_for 5 prints 10.40.0.10 lookup 1 app api

scenario 'a malformed label, on a network that is named by its ID'
d 1 create --name typo --network "$(d 1 network inspect -f '{{.Id}}' open)" --label "$ALLOW=api:http" lab >/dev/null
assert_stays_refused "invalid label $ALLOW" typo

scenario 'the user disconnects the container instead'
d 1 network connect front typo
d 1 network disconnect open typo
kill_and_replace_daemon 1
d 1 start typo >/dev/null
assert_eq "$(networks typo)" front 'networks after disconnecting'

scenario 'Docker itself fails once the driver has agreed'
run 1 rival front -p 8080:80
d 1 create --name late --network open --ip 10.41.0.20 -p 8080:80 lab >/dev/null
assert_stays_refused 'port is already allocated' late
d 1 rm -f rival >/dev/null
d 1 start late >/dev/null
assert_eq "$(address 1 late open)" 10.41.0.20 'address once the port is free'

scenario 'an Engine that is slow to report its version refuses nothing'
add_slow_runtime 1 3 --version slow
d 1 restart app >/dev/null
on 1 sh -c 'echo "{\"default-runtime\": \"runc\"}" >/etc/docker/daemon.json; kill -HUP "$(cat /run/docker.pid)"'
assert_eq "$(networks app)" closed 'networks after a restart'
has_no_warning 1 container-cut-off 'Docker has dropped'
