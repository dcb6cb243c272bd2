"""Test traffic. Each probe uses the network namespace of the calling thread."""

import contextlib
import select
import socket
import struct
import time
from ipaddress import ip_address

ATTEMPTS = 3
# Seconds to wait for the responses to each attempt.
ATTEMPT_TIMEOUT = 0.5
# The port of tests/lab/clients/answer.pl, which runs in every container.
ANSWER_PORT = 80
ETH_P_ARP = 0x0806
TCP_ESTABLISHED = 1
ICMPV6_ECHO_REQUEST, ICMPV6_ECHO_REPLY = 128, 129
DOCKER_DNS = "127.0.0.11"
DNS_TYPES = {4: 1, 6: 28}  # A and AAAA, by IP version


def udp_hostnames(addresses, size):
    """Sends `size` bytes to each IPv4 address. Returns the host name of each one that responds."""

    def parse(data, sender):
        return ip_address(sender[0]), data.split()[0].decode()

    requests = {address: (bytes(size), (str(address), ANSWER_PORT)) for address in addresses}
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        return _exchange(client, requests, parse)


def ping6(addresses, size):
    """Sends an echo request of `size` bytes to each IPv6 address. Returns those that respond."""

    def parse(data, sender):
        is_reply = data[0] == ICMPV6_ECHO_REPLY and len(data) == size
        return (ip_address(sender[0]) if is_reply else None), True

    # The kernel fills in the checksum.
    request = bytes([ICMPV6_ECHO_REQUEST]).ljust(size, b"\0")
    requests = {address: (request, (str(address), 0)) for address in addresses}
    with socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6) as client:
        return set(_exchange(client, requests, parse))


def arp(device, mac, addresses):
    """Broadcasts an ARP probe (RFC 5227) for each address. Returns those that respond."""

    def parse(data, _sender):
        is_reply = data[7] == 2
        return (ip_address(data[14:18]) if is_reply else None), True

    # Ethernet, IPv4, the lengths of their addresses, "request", and the sender's MAC address.
    header = struct.pack("!HHBBH", 1, 0x0800, 6, 4, 1) + bytes.fromhex(mac.replace(":", ""))
    broadcast = (device, ETH_P_ARP, 0, 0, b"\xff" * 6)
    requests = {address: (header + bytes(10) + address.packed, broadcast) for address in addresses}
    with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as client:
        client.bind((device, ETH_P_ARP))
        return set(_exchange(client, requests, parse))


def tcp_backend(address):
    """Connects to a virtual IP. Returns the address of the task that accepts, or None."""
    try:
        with socket.create_connection((str(address), ANSWER_PORT), timeout=2) as connection:
            return ip_address(connection.recv(100).decode().partition(" ")[0])
    except (OSError, ValueError):
        return None


def tcp_greeting(address, port):
    """Connects to a published port. Returns the addresses of server and client, as the server sees
    them. Raises OSError, or ValueError if the response is something else."""
    with socket.create_connection((address, port), timeout=2) as connection:
        server, client = connection.recv(100).decode().split()
        return ip_address(server), ip_address(client)


def tcp_listeners(addresses, port):
    """Connects to all addresses at once. Returns those that accept, except the caller's own."""
    with contextlib.ExitStack() as stack:
        clients = {}
        for address in addresses:
            family = socket.AF_INET if address.version == 4 else socket.AF_INET6
            clients[address] = stack.enter_context(socket.socket(family))
            clients[address].setblocking(False)
            clients[address].connect_ex((str(address), port))
        time.sleep(ATTEMPT_TIMEOUT)
        # The first byte of `struct tcp_info` is the state.
        return {
            address
            for address, client in clients.items()
            if client.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] == TCP_ESTABLISHED
            and not _is_own(address, client)
        }


def resolve(server, names, source="0.0.0.0", ipv4_only=()):
    """Queries A and AAAA records. Returns the addresses of each name that got both responses.

    The names in `ipv4_only` get no AAAA query.
    """
    questions = [(name, 4) for name in names]
    questions += [(name, 6) for name in names if name not in ipv4_only]
    requests = {
        number: (_dns_query(number, name, DNS_TYPES[version]), (server, 53))
        for number, (name, version) in enumerate(questions)
    }
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.bind((source, 0))
        responses = _exchange(client, requests, lambda data, _sender: _dns_response(data))
    answers = {questions[number]: addresses for number, addresses in responses.items()}
    answers |= {(name, 6): [] for name in ipv4_only}
    complete = [name for name in names if (name, 4) in answers and (name, 6) in answers]
    return {name: answers[name, 4] + answers[name, 6] for name in complete}


def _is_own(address, client):
    """Whether `client` has connected to its own container, whose addresses can change any time."""
    if client.getsockname()[0] == str(address):
        return True

    # A busy machine leaves time for the SYN to be retransmitted. It keeps its source, but is
    # delivered locally if the container has been given the address meanwhile.
    with socket.socket(client.family) as probe:
        try:
            probe.bind((str(address), 0))
        except OSError:
            return False
    return True


def _dns_query(number, name, record_type):
    labels = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
    header = struct.pack("!6H", number, 0x0100, 1, 0, 0, 0)
    return header + labels + struct.pack("!BHH", 0, record_type, 1)


def _dns_response(data):
    """Returns the id of a response and its addresses (RFC 1035, section 4.1)."""
    number, _flags, _questions, answer_count = struct.unpack_from("!4H", data)
    offset = _skip_dns_name(data, 12) + 4
    addresses = []
    for _ in range(answer_count):
        offset = _skip_dns_name(data, offset)
        _type, _class, _ttl, length = struct.unpack_from("!HHIH", data, offset)
        offset += 10 + length
        addresses.append(ip_address(data[offset - length : offset]))
    return number, addresses


def _skip_dns_name(data, offset):
    while 0 < data[offset] < 0xC0:
        offset += 1 + data[offset]
    # A name ends with an empty label or with a compression pointer.
    return offset + (1 if data[offset] == 0 else 2)


def _exchange(client, requests, parse):
    """Sends datagrams, and retransmits those without a response.

    `requests` maps keys to (payload, destination). `parse` turns a datagram and its sender into
    (key, value). Returns the value for each key that got a response.
    """
    # Unlike select, poll accepts descriptors above 1023.
    readable = select.poll()
    readable.register(client, select.POLLIN)

    responses = {}
    for _ in range(ATTEMPTS):
        for key in requests.keys() - responses.keys():
            with contextlib.suppress(OSError):
                client.sendto(*requests[key])
        deadline = time.monotonic() + ATTEMPT_TIMEOUT
        while len(responses) < len(requests):
            if not readable.poll(max(0, deadline - time.monotonic()) * 1000):
                break
            key, value = parse(*client.recvfrom(4096))
            if key in requests:
                responses[key] = value
    return responses
