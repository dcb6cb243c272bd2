#!/usr/bin/env bash
# tcpdump 4.99.3: how does it decode VXLAN on the ports in common use? These are 4789 (RFC 7348,
# Docker's overlay), 8472 (the Linux default, flannel) and 6784 (Weave Net).
#
# Expected: it shows the inner frame on each, or at worst "UDP, length" on Weave Net's port.
#
# Observed: only 4789 is decoded as VXLAN. Port 8472 is decoded as OTV, whose header has the same
# layout, so the inner frame appears under the wrong name. Port 6784 is assigned to BFD (RFC 7130),
# so the packet appears as malformed BFD without its contents. `-T vxlan` decodes all three.
#
# Requires Debian 12, its package registry and Python 3.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
apt-get -qq download tcpdump=4.99.3-1 libpcap0.8=1.10.3-1
for package in *.deb; do dpkg -x "$package" tools; done
export LD_LIBRARY_PATH=$work/tools/usr/lib/x86_64-linux-gnu
tcpdump=$work/tools/usr/bin/tcpdump
"$tcpdump" --version 2>&1 | grep 'tcpdump version 4\.99\.3'

python3 - <<'PYTHON'
import struct
from ipaddress import ip_address

def ip(protocol, source, target, payload):
    head = struct.pack("!BBHHHBBH4s4s", 0x45, 0, 20 + len(payload), 1, 0, 64, protocol, 0,
                       ip_address(source).packed, ip_address(target).packed)
    total = sum(struct.unpack("!10H", head))
    total = (total & 0xFFFF) + (total >> 16)
    return head[:10] + struct.pack("!H", ~total & 0xFFFF) + head[12:] + payload

def ethernet(packet):
    return bytes.fromhex("020000000001" "020000000002" "0800") + packet

echo = struct.pack("!BBHHH", 8, 0, 0xF7FD, 1, 1)
vxlan = struct.pack("!II", 0x08 << 24, 42 << 8) + ethernet(ip(1, "10.40.0.1", "10.40.0.2", echo))
with open("frames.pcap", "wb") as file:
    file.write(struct.pack("!IHHIIII", 0xA1B2C3D4, 2, 4, 0, 0, 65535, 1))
    for port in (4789, 8472, 6784):
        udp = struct.pack("!HHHH", 40000, port, 8 + len(vxlan), 0) + vxlan
        frame = ethernet(ip(17, "192.0.2.1", "192.0.2.2", udp))
        file.write(struct.pack("!IIII", 0, 0, len(frame), len(frame)) + frame)
PYTHON

"$tcpdump" -tnr frames.pcap 2>/dev/null | tee seen
grep -q '2\.4789: VXLAN, .* vni 42$' seen
grep -q '2\.8472: OTV, .* instance 42$' seen
grep -q '2\.6784: BFD' seen
[[ $(grep -c 'ICMP echo request' seen) == 2 ]]
echo '-- with -T vxlan'
"$tcpdump" -tnr frames.pcap -T vxlan 2>/dev/null | tee seen
[[ $(grep -c 'vni 42$' seen) == 3 && $(grep -c 'ICMP echo request' seen) == 3 ]]
