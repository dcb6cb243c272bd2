"""Tries to connect every 10 ms, and prints the time at which that first succeeds.

first_connection.py ADDRESS PORT
"""

import socket
import sys
import time

INTERVAL = 0.01
LIMIT = 30


def main(address: str, port: str) -> None:
    deadline = time.time() + LIMIT
    while time.time() < deadline:
        try:
            socket.create_connection((address, int(port)), INTERVAL).close()
        except TimeoutError:
            continue
        print(time.time())
        return
    sys.exit(f"no connection to {address} within {LIMIT} s")


main(*sys.argv[1:])
