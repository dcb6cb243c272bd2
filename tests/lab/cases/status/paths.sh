#!/usr/bin/env bash
# Loss, a relay and the fallback to TCP are reported until they end, also by a host that is at
# neither end of the path.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/outages.sh"

# Replaces the rule that drops UDP packets on their way into host N.
drop_udp() { # N [MATCH]
  on "$1" nft "add table inet lossy; flush table inet lossy
    add chain inet lossy in { type filter hook input priority -300; }
    add rule inet lossy in iifname eth0 udp dport { 6783, 6784 } ${2:-} drop"
}

mesh_up 3 WEAVE_PASSWORD=correct-horse-battery
local_network 3 web 10.40
for number in 1 2 3; do run $number c$number web; done
wait_for 20 has_row 2 'host3 direct, encrypted .* %'
wait_for 20 is_quiet 1 2 3

drop_udp 3 "ip saddr $UNDERLAY.2 numgen random mod 100 < 20"
wait_for 90 has_warning 1 path-lossy 'packets are being lost between host2 and host3 (about '
shows_loss() { [[ $(weave 2 trace c2 c3 2>&1) == *'which loses about '* ]]; }
wait_for 60 shows_loss
wait_for 20 has_metric 2 '^weave_peer_loss_ratio\{peer="host3".* 0\.[0-9]*[1-9]'

drop_udp 3 "ip saddr $UNDERLAY.2"
wait_for 60 warns_first 1 'traffic is relayed, and so depends on a third host, between host2 and host3'
wait_for 20 has_metric 2 '^weave_peer_path_fault\{peer="host3",.*fault="relayed"\} 1'

# Either of the other hosts may end up as the relay for the second.
drop_udp 3
wait_for 60 warns_first 2 'UDP is blocked, so traffic takes a slower path over TCP between host'
wait_for 20 has_warning 2 path-slow 'allow UDP port 6783'

on 3 nft delete table inet lossy
wait_for 90 is_quiet 1 2 3
