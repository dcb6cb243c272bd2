"""Sends data to an echo server: echo.py tcp|udp ADDRESS PORT [SIZE [SOURCE]].

Exits with 0 if the data comes back, with 3 on a timeout, and with 1 on any other error.
The variable TIMEOUT is in seconds, and defaults to 1.5.
"""

import os
import socket
import sys


def main(protocol, address, port, size="1", source=None):
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    kind = socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM
    with socket.socket(family, kind) as client:
        client.settimeout(float(os.environ.get("TIMEOUT", 1.5)))
        if source:
            client.bind((source, 0))
        try:
            client.connect((address, int(port)))
            client.sendall(bytes(int(size)))
            return 0 if client.recv(int(size)) else 1
        except TimeoutError:
            return 3


sys.exit(main(*sys.argv[1:]))
