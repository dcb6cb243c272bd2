"""http_load.py STOP-FILE HOST PORT: requests a page up to 300 times a second until STOP-FILE exists.

Each request has its own connection and, if HOST is a name, its own query to Docker's DNS server. Prints `started` after the
first request, a line for each one that fails, and finally their number and rate.
"""
import os
import socket
import sys
import time

import dns

INTERVAL = 1 / 300
TIMEOUT = 30


def request(host: str, port: int) -> None:
    if not host[0].isdigit():
        code, addresses, _ = dns.ask("127.0.0.11", host)
        if not addresses:
            raise OSError(f"no address: {code}")
        host = addresses[0]

    with socket.create_connection((host, port), TIMEOUT) as stream:
        stream.sendall(b"GET / HTTP/1.0\r\n\r\n")
        if b"200 OK" not in stream.recv(1000):
            raise OSError(f"no page from {host}")


def main(stop_file: str, host: str, port: str) -> None:
    count, begin = 0, time.monotonic()
    while not os.path.exists(stop_file):
        try:
            request(host, int(port))
        except OSError as error:
            print(f"failed at {time.time():.3f}: {error}", flush=True)
        count += 1
        if count == 1:
            print("started", flush=True)
        time.sleep(max(0, begin + count * INTERVAL - time.monotonic()))
    print(f"{count} requests, {count / (time.monotonic() - begin):.0f} a second")


main(*sys.argv[1:])
