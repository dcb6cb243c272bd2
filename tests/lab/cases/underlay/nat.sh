#!/usr/bin/env bash
# Two hosts behind NATs discover each other through a public host and connect directly. With
# symmetric NAT, the public host relays.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/underlay.sh"

behind_nats() { # KIND-OF-MASQUERADING
  local host number
  for host in middle a b c router-a router-b; do place $host; done
  cable c eth0 198.51.100.3/24 middle c
  number=1
  for host in a b; do
    cable router-$host wan 198.51.100.$number/24 middle $host
    cable $host eth0 10.0.$number.2/24 router-$host lan 10.0.$number.1/24
    inside $host ip route add default via 10.0.$number.1
    inside router-$host sysctl -qw net.ipv4.ip_forward=1
    # Drop unsolicited packets, like a home router.
    inside router-$host nft "add table ip n; add chain ip n p { type nat hook postrouting priority 100; }
      add rule ip n p oif wan masquerade $1
      add chain ip n i { type filter hook input priority 0; }; add rule ip n i iif wan ct state new drop"
    number=$((number + 1))
  done
  bridged a b c
  daemons 'a b c' 198.51.100.3
  expose a 10.40.0.1/16
  expose b 10.40.0.2/16
}

behind_nats ''
wait_for 60 takes b 'tunnel the peer is behind a NAT'
assert_traffic_passes 10.40.0.2
underlay_down

behind_nats fully-random
wait_for 60 takes b 'tunnel traffic is relayed via c'
assert_traffic_passes 10.40.0.2
