#!/usr/bin/env python3
"""Forwards frames between two interfaces, emulating a NIC with broken checksum offload.

usage: corrupting_nic.py IF1 IF2

The kernel offloads the checksums of container traffic to the NIC. Many NICs and drivers get them
wrong inside VXLAN (VMware's vmxnet3, Intel's ice, some virtio hosts), so ping works but TCP does
not. This script reproduces the fault for UDP port 6784 and forwards everything else intact.

Run it in the namespace that holds the far ends of two hosts' veth pairs. Disable segmentation offload on the hosts:
    ethtool -K eth0 tso off gso off tx-udp-segmentation off tx-udp_tnl-segmentation off tx-udp_tnl-csum-segmentation off
"""
import select
import socket
import struct
import sys

SOL_PACKET, PACKET_VNET_HDR, PACKET_IGNORE_OUTGOING = 263, 15, 23
VNET = struct.Struct("=BBHHHH")  # flags, gso_type, hdr_len, gso_size, csum_start, csum_offset
NEEDS_CSUM = 1
VXLAN_PORT = 6784


def checksum(data: bytes) -> int:
    if len(data) % 2:
        data += b"\0"
    total = sum(struct.unpack(f"!{len(data) // 2}H", data))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return ~total & 0xFFFF or 0xFFFF


def is_vxlan(frame: bytes) -> bool:
    if frame[12:14] == b"\x08\x00" and frame[23] == 17:
        udp = 14 + (frame[14] & 15) * 4
    elif frame[12:14] == b"\x86\xdd" and frame[20] == 17:
        udp = 54
    else:
        return False
    return frame[udp + 2:udp + 4] == struct.pack("!H", VXLAN_PORT)


def opened(name: str) -> socket.socket:
    one = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
    one.setsockopt(SOL_PACKET, PACKET_VNET_HDR, 1)
    one.setsockopt(SOL_PACKET, PACKET_IGNORE_OUTGOING, 1)
    one.bind((name, 0))
    return one


def main() -> None:
    first, second = opened(sys.argv[1]), opened(sys.argv[2])
    other = {first: second, second: first}
    none = VNET.pack(0, 0, 0, 0, 0, 0)
    while True:
        for one in select.select([first, second], [], [])[0]:
            data = one.recv(1 << 17)
            flags, _, _, _, start, offset = VNET.unpack_from(data)
            frame = bytearray(data[VNET.size:])
            if flags & NEEDS_CSUM:
                if not (is_vxlan(frame) and start > 42):
                    struct.pack_into("!H", frame, start + offset, checksum(bytes(frame[start:])))
            try:
                other[one].send(none + frame)
            except OSError as error:
                print(error, len(frame), flush=True)


main()
