#!/usr/bin/env bash
# Linux 7.3 (veth, GSO): a router forwards a GSO packet of 45 segments to a device with
# `gso_max_segs 44`. What leaves the device?
#
# Expected: two GSO packets, with 44 segments and with one.
#
# Observed: 45 single packets. A packet of 44 segments leaves in one piece. Only local TCP senders
# keep to the limit; for any other packet that exceeds it, the device counts as having no offload
# at all. A limit just below the usual 64 KiB therefore costs a router most of its throughput.
#
# Requires root, iproute2 and Python 3. Runs in temporary namespaces.
set -euo pipefail

uname -r | grep '^7\.3'
hosts=(finding-sender finding-router finding-receiver)
trap 'for host in "${hosts[@]}"; do ip netns delete "$host"; done' EXIT
for host in "${hosts[@]}"; do
  ip netns add "$host"
  ip netns exec "$host" sysctl -qw net.ipv6.conf.default.disable_ipv6=1 net.ipv4.ip_forward=1
done

ip -n finding-router -batch - <<'END'
link add in type veth peer name eth0 netns finding-sender
link add out gso_max_segs 44 type veth peer name eth0 netns finding-receiver
address add 10.40.1.1/24 dev in
address add 10.40.2.1/24 dev out
link set in up
link set out up
END
for end in sender:1 receiver:2; do
  ip -n "finding-${end%:*}" -batch - <<END
address add 10.40.${end#*:}.2/24 dev eth0
link set eth0 up
route add default via 10.40.${end#*:}.1
END
done

# Sends one GSO packet with UDP_SEGMENT, whose size is exact, unlike with TCP.
send() { # SEGMENTS
  ip netns exec finding-sender python3 -c '
import socket, sys
sender = socket.socket(type=socket.SOCK_DGRAM)
sender.setsockopt(socket.SOL_UDP, 103, 1000)
sender.sendto(bytes(1000 * int(sys.argv[1])), ("10.40.2.2", 5000))' "$1"
  sleep 0.2
}
sent() { ip netns exec finding-router cat /sys/class/net/out/statistics/tx_packets; }

# The first one also causes an ARP request.
send 1
for case in 44:1 45:45; do
  before=$(sent)
  send "${case%:*}"
  count=$(($(sent) - before))
  echo "${case%:*} segments leave as $count packets"
  [[ $count == "${case#*:}" ]]
done
