#!/usr/bin/env bash
# Linux 6.18, iproute2 6.1, nftables 1.0.6 and iptables 1.8.9: where can an interface's `altname` be
# used? On many virtual machines `ens3` is also `enp0s3`, and documentation uses either.
#
# Expected: both names work everywhere, or else the command fails.
#
# Observed: `ip` and SO_BINDTODEVICE accept both. Firewall rules also accept both, but only match
# the primary name: a rule with the altname is listed normally and never matches, without any error
# or warning. Only `oif`, which nftables resolves to an index immediately, rejects it.
#
# Requires root. Runs in a temporary namespace.
set -euo pipefail

uname -r | grep '^6\.18'
ip -V | grep 'iproute2-6\.1\.'
nft -v | grep 'v1\.0\.6'
iptables -V | grep 'v1\.8\.9 (nf_tables)'
host=finding-name
ip netns add $host
trap 'ip netns delete $host' EXIT
inside() { ip netns exec $host "$@"; }

inside ip link add ens3 type veth peer name other
inside ip link property add dev ens3 altname enp0s3
echo '-- iproute2 knows the second name'
inside ip address add 192.0.2.1/24 dev enp0s3
for end in enp0s3 other; do inside ip link set $end up; done
inside ip neighbour add 192.0.2.2 lladdr 02:00:00:00:00:01 dev enp0s3

inside nft -f - <<'RULES'
table ip t {
  chain c {
    type filter hook output priority 0
    oifname "ens3" counter
    oifname "enp0s3" counter
  }
}
RULES
inside iptables -A OUTPUT -o ens3
inside iptables -A OUTPUT -o enp0s3
if refusal=$(inside nft add rule ip t c oif enp0s3 counter 2>&1); then exit 1; fi
grep 'Interface does not exist' <<<"$refusal"

echo '-- a socket that is bound to the second name sends one packet'
inside python3 - <<'PYTHON'
import socket
client = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
client.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"enp0s3")
client.sendto(b"hello", ("192.0.2.2", 9))
PYTHON
inside nft list table ip t | grep 'oifname "ens3" counter packets 1 '
inside nft list table ip t | grep 'oifname "enp0s3" counter packets 0 '
inside iptables -vnL OUTPUT | awk '$6 == "ens3" && $1 == 1' | grep .
inside iptables -vnL OUTPUT | awk '$6 == "enp0s3" && $1 == 0' | grep .
