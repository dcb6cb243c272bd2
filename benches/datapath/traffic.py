"""Generates one kind of traffic to an address and a port: traffic.py KIND ADDRESS PORT [NUMBER...].

This is a separate program, so that it runs in the namespace and the cgroup of a container.
"""

import itertools
import os
import socket
import sys
import time

# Invalid datagrams per second. Low enough to leave CPU time for the network under test.
INVALID_RATE = 50_000
# The first byte of a sealed, a relayed and an invalid packet.
PACKET_TYPES = (0x11, 0x12, 0x13)
INVALID_SIZES = (40, 64, 200, 1400)
# Bytes. Fits into the MTU of every network.
FLOOD_SIZE = 1300


def requests(target, seconds, interval):
    """Sends one-byte requests over TCP. Prints the median and p99 RTT in µs, and the rate."""
    times = []
    with socket.create_connection(target) as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        # The first response waits for the server to fork.
        connection.send(b"?")
        connection.recv(1)

        begin = time.perf_counter()
        while (start := time.perf_counter()) < begin + seconds:
            connection.send(b"?")
            if not connection.recv(1):
                sys.exit("the server closed the connection")
            times.append(time.perf_counter() - start)
            if interval:
                time.sleep(interval)

    times.sort()
    count = len(times)
    print(times[count // 2] * 1e6, times[count * 99 // 100] * 1e6, count / (start - begin))


def flood(target):
    """Sends datagrams as fast as possible until it is killed."""
    sender, payload = socket.socket(type=socket.SOCK_DGRAM), bytes(FLOOD_SIZE)
    while True:
        sender.sendto(payload, target)


def invalid(target):
    """Sends invalid tunnel packets until it is killed."""
    kinds = itertools.product(PACKET_TYPES, INVALID_SIZES)
    burst = [bytes([kind, 0, 0, 0]) + os.urandom(size - 4) for kind, size in kinds] * 4
    sender = socket.socket(type=socket.SOCK_DGRAM)
    start = time.monotonic()
    for count in itertools.count(1):
        for packet in burst:
            sender.sendto(packet, target)
        time.sleep(max(0, start + count * len(burst) / INVALID_RATE - time.monotonic()))


if __name__ == "__main__":
    _, kind, address, port, *numbers = sys.argv
    generate = {"requests": requests, "flood": flood, "invalid": invalid}[kind]
    generate((address, int(port)), *map(float, numbers))
