"""The hosts' DNS server, which knows no name.

Without one, Engine 20.10 never responds to a query that it forwards. That includes the AAAA query
for a container on a dual-stack swarm network (libnetwork, `network.go`, `ResolveName`).
"""

import contextlib
import socket

from .lab import underlay_address

# lab.sh writes the switch's address into each host's resolv.conf.
ADDRESS = (underlay_address(254), 53)
# The flags of a recursive server's response with the code NXDOMAIN (RFC 1035, section 4.1.1).
NO_SUCH_NAME = b"\x81\x83"


def start(lab):
    """Responds to queries until the lab shuts down."""
    server = lab.on_switch(socket.socket, socket.AF_INET, socket.SOCK_DGRAM)
    server.bind(ADDRESS)
    server.settimeout(1)
    lab.background(_serve, lab, server)


def _serve(lab, server):
    with server:
        while not lab.closing.is_set():
            with contextlib.suppress(OSError):
                query, client = server.recvfrom(4096)
                server.sendto(query[:2] + NO_SUCH_NAME + query[4:], client)
