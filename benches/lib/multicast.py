"""Prints one row of multicast.sh. Runs in the namespace of the switch.

usage: multicast.py SENDER-NAMESPACE LISTENER-NAMESPACE LISTENER-IPV4 LISTENER-IPV6
"""

import ctypes
import json
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

GROUP = ("239.1.1.1", 5000)
# Frames are padded to this size, by which the switch recognises them.
FRAME_SIZE = 820
DATAGRAM = bytes(FRAME_SIZE - 42)
CLONE_NEWNET = 0x40000000
SO_RCVBUFFORCE = 33


def inside(namespace, function):
    """Calls the function on a thread in the namespace."""

    def enter_and_call():
        with open(f"/run/netns/{namespace}") as file:
            if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), "setns")
        return function()

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(enter_and_call).result()


def counted():
    output = subprocess.check_output("nft -j list counter bridge measure sent".split())
    return json.loads(output)["nftables"][1]["counter"]["packets"]


def packets_per_call(send, times=20):
    before = counted()
    for _ in range(times):
        send()
        # The tunnel would combine frames that arrive together.
        time.sleep(0.02)
    time.sleep(0.2)
    return (counted() - before) / times


def rate_without_loss(sender, listener, rate):
    """Sends for half a second. Returns the rate reached, or 0 if a datagram was lost."""
    count, begin = rate // 2, time.monotonic()
    for number in range(count):
        if number % 50 == 0:
            time.sleep(max(0, begin + number / rate - time.monotonic()))
        sender.sendto(DATAGRAM, GROUP)
    reached = min(rate, int(count / (time.monotonic() - begin)))
    return reached if drain(listener) == count else 0


def drain(listener):
    count = 0
    try:
        while listener.recv(1):
            count += 1
    except TimeoutError:
        pass
    return count


def highest_rate(sender, listener):
    """Bisects the range from 1,000 to 512,000 on a logarithmic scale, to within 5 percent."""
    low, high, best = 1000, 512000, 0
    for _ in range(7):
        rate = int((low * high) ** 0.5)
        reached = rate_without_loss(sender, listener, rate) or rate_without_loss(sender, listener, rate)
        best = max(best, reached)
        low, high = (rate, high) if reached > 0.95 * rate else (low, rate)
    return best


def open_sender(ipv4, ipv6):
    """Returns a UDP socket, a packet socket, an ARP request and a neighbour solicitation."""
    udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    raw = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    raw.bind(("eth0", 0))
    mac = raw.getsockname()[4]
    # The sender's addresses end in 1.
    target = socket.inet_aton(ipv4)
    arp = b"\xff" * 6 + mac + bytes.fromhex("0806 0001 0800 0604 0001") + mac + target[:3] + b"\1" + bytes(6) + target
    target = socket.inet_pton(socket.AF_INET6, ipv6)
    group = socket.inet_pton(socket.AF_INET6, "ff02::1:ff00:0")[:13] + target[13:]
    addresses = target[:15] + b"\1" + group
    body = bytes(4) + target + b"\1\1" + mac
    checksum = -int.from_bytes(addresses + bytes([0, 32, 0, 58, 135, 0]) + body, "big") % 0xFFFF
    header = b"\x33\x33" + group[12:] + mac + bytes.fromhex("86dd 60000000 0020 3aff") + addresses
    solicitation = header + bytes([135, 0]) + checksum.to_bytes(2, "big") + body
    return udp, raw, arp.ljust(FRAME_SIZE, b"\0"), solicitation.ljust(FRAME_SIZE, b"\0")


def open_listener():
    listener = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    # Datagrams are read after each trial, so that the listener does not compete for a processor.
    listener.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 256 << 20)
    listener.bind(GROUP)
    listener.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, socket.inet_aton(GROUP[0]) + bytes(4))
    listener.settimeout(0.2)
    return listener


def main(sender_namespace, listener_namespace, ipv4, ipv6):
    sender, raw, arp, solicitation = inside(sender_namespace, lambda: open_sender(ipv4, ipv6))
    listener = inside(listener_namespace, open_listener)
    time.sleep(0.5)
    heard = packets_per_call(lambda: sender.sendto(DATAGRAM, GROUP))
    unheard = packets_per_call(lambda: sender.sendto(DATAGRAM, ("239.2.2.2", 5000)))
    requests = [packets_per_call(lambda: raw.send(frame)) for frame in (arp, solicitation)]
    drain(listener)
    rate = highest_rate(sender, listener)
    print(f"{heard:9.1f} {unheard:12.1f} {requests[0]:6.1f} {requests[1]:6.1f} {rate:9}")


if __name__ == "__main__":
    main(*sys.argv[1:])
