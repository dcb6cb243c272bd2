#!/usr/bin/env bash
# Two hosts behind NATs discover each other through a public host, which admits them, and connect
# directly. With symmetric NAT, the public host relays.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/underlay.sh"

is_waiting() { daemon c status hosts | matches -E "^$1 .* weave connect "; } # HOST

behind_nats() { # KIND-OF-MASQUERADING
  place middle
  place c
  cable c eth0 198.51.100.3/24 middle c
  behind_nat a 1 "$1"
  behind_nat b 2 "$1"
  bridged a b c
  daemons 'a b c' 198.51.100.3 WEAVE_TRUSTED_SUBNETS=10.0.0.0/8
  for host in a b; do
    wait_for 20 is_waiting $host
    daemon c connect "$(daemon $host report -f '{{.mesh.id}}')" >/dev/null
  done
  expose a 10.40.0.1/16
  expose b 10.40.0.2/16
}

behind_nats ''
wait_for 60 takes b 'tunnel the other host is behind a NAT'
assert_traffic_passes 10.40.0.2
underlay_down

behind_nats fully-random
wait_for 60 takes b 'tunnel traffic is relayed via c'
assert_traffic_passes 10.40.0.2
