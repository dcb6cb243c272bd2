#!/usr/bin/env bash
# nftables 1.0.6 (`masquerade`, Linux 6.18): which source port does a home router give a UDP flow?
#
# Expected: the original port if it is free, so that two hosts behind such routers can reach each
# other at the ports that a third host observed.
#
# Observed: only for the host that sends first. An unsolicited packet that the router's input chain
# does not drop creates a conntrack entry for the router itself. The outbound flow to that sender
# then gets a different port, which the other router rejects. If such packets are dropped, the port
# is preserved, because entries are only confirmed for accepted packets.
#
# Requires root, Debian 12 and its package registry. Runs in temporary namespaces.
set -euo pipefail

work=$(mktemp -d)
name=nat-finding-$$
trap 'for part in inside router outside; do ip netns del "$name-$part" 2>/dev/null || true; done; rm -rf "$work"' EXIT
cd "$work"
apt-get -qq download nftables=1.0.6-2+deb12u2 libnftables1=1.0.6-2+deb12u2
for package in *.deb; do dpkg -x "$package" tools; done
export LD_LIBRARY_PATH=$work/tools/usr/lib/x86_64-linux-gnu
nft=$work/tools/usr/sbin/nft
"$nft" --version | grep -q 'v1.0.6'

at() { ip netns exec "$name-$1" "${@:2}"; }

# Prints the source port that the outside host sees after it has sent the first packet.
port_seen() { # RULE-OF-THE-ROUTER...
  local part
  for part in inside router outside; do ip netns add "$name-$part"; done
  ip link add lan netns "$name-router" type veth peer name eth0 netns "$name-inside"
  ip link add wan netns "$name-router" type veth peer name eth0 netns "$name-outside"
  at router ip addr add 10.0.0.1/24 dev lan
  at inside ip addr add 10.0.0.2/24 dev eth0
  at router ip addr add 198.51.100.1/24 dev wan
  at outside ip addr add 198.51.100.2/24 dev eth0
  for part in 'router lan' 'router wan' 'inside eth0' 'outside eth0'; do at "${part% *}" ip link set dev "${part#* }" up; done
  at inside ip route add default via 10.0.0.1
  at router sysctl -qw net.ipv4.ip_forward=1
  at router "$nft" "add table ip n; add chain ip n out { type nat hook postrouting priority 100; }
    add rule ip n out oif wan masquerade; add chain ip n in { type filter hook input priority 0; }; $*"
  at outside python3 - <<'PYTHON' &
import socket, time
end = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
end.bind(("198.51.100.2", 6783))
end.settimeout(10)
end.sendto(b"first", ("198.51.100.1", 6783))
while True:
    try:
        print(end.recvfrom(100)[1][1])
        break
    except ConnectionRefusedError:
        pass
PYTHON
  sleep 1 # until the packet from outside has come
  at inside python3 -c 'import socket
end = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
end.bind(("10.0.0.2", 6783))
end.sendto(b"second", ("198.51.100.2", 6783))'
  wait
  for part in inside router outside; do ip netns del "$name-$part"; done
}

open=$(port_seen)
closed=$(port_seen 'add rule ip n in iif wan ct state new drop')
echo "source port 6783 is seen as $open after a packet from outside that was let in, as $closed after one that was dropped"
[[ $open != 6783 && $closed == 6783 ]]
