#!/usr/bin/env bash
# Linux 6.18, `UDP_SEGMENT`: does UDP GSO change anything but the number of system calls?
#
# Tunnels and QUIC set this socket option to the datagram length (udp(7)). Here datagrams have 1,472
# bytes, as for MTU 1500, and the interface has MTU 1400, as it might with PPPoE or a VPN.
#
# Expected: no. The kernel splits the buffer into datagrams and fragments each as usual.
#
# Observed: with the option, nothing is fragmented. The call fails with "Message too long", even for
# a single datagram that would otherwise be sent in two fragments. Enabling the option thus breaks a
# program on such hosts, although it did not request path MTU discovery (IP_MTU_DISCOVER).
#
# Requires root and iproute2. Runs in a temporary namespace.
set -euo pipefail

uname -r | grep '^6\.18'
host=finding-segment
ip netns add $host
trap 'ip netns delete $host' EXIT
ip -n $host link add eth0 mtu 1400 type veth peer name other
ip -n $host address add 192.0.2.1/24 dev eth0
for end in eth0 other; do ip -n $host link set $end up; done
ip -n $host neighbour add 192.0.2.2 lladdr 02:00:00:00:00:01 dev eth0

ip netns exec $host python3 - <<'PYTHON'
import errno
import socket

IP_MTU_DISCOVER, IP_PMTUDISC_DONT, UDP_SEGMENT = 10, 0, 103


def fragments():
    with open("/proc/net/snmp") as counters:
        names, values = [line.split() for line in counters if line.startswith("Ip:")]
    return int(values[names.index("FragCreates")])


client = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
client.setsockopt(socket.IPPROTO_IP, IP_MTU_DISCOVER, IP_PMTUDISC_DONT)
client.connect(("192.0.2.2", 9))
client.send(bytes(1472))
assert fragments() == 2
print("one datagram of 1472 bytes without the option: 2 fragments")

client.setsockopt(socket.IPPROTO_UDP, UDP_SEGMENT, 1472)
for datagrams in 1, 3:
    try:
        client.send(bytes(1472 * datagrams))
    except OSError as error:
        assert error.errno == errno.EMSGSIZE
        print(f"with the option, {datagrams} of them at once: {error.strerror}")
    else:
        raise SystemExit("they were sent")
assert fragments() == 2

client.setsockopt(socket.IPPROTO_UDP, UDP_SEGMENT, 1372)
client.send(bytes(1372 * 3))
print("three that fit at once: sent")
PYTHON
