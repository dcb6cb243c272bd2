"""Sends invalid tunnel packets to ADDRESS and PORT until it is killed."""

import itertools
import random
import socket
import sys
import time

# Datagrams per second. Low enough to leave CPU time for the network under test.
RATE = 50_000
# The first byte of a sealed, a relayed and an invalid packet.
PACKET_TYPES = (0x11, 0x12, 0x13)
SIZES = (40, 64, 200, 1400)


def main():
    kinds = itertools.product(PACKET_TYPES, SIZES)
    burst = [bytes([kind, 0, 0, 0]) + random.randbytes(size - 4) for kind, size in kinds] * 4
    target = sys.argv[1], int(sys.argv[2])
    sender = socket.socket(type=socket.SOCK_DGRAM)
    start = time.monotonic()
    for count in itertools.count(1):
        for packet in burst:
            sender.sendto(packet, target)
        time.sleep(max(0, start + count * len(burst) / RATE - time.monotonic()))


if __name__ == "__main__":
    main()
