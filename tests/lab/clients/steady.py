"""Keeps a server busy until the file STOP exists, and reports what went wrong.

steady.py STOP http HOST     resolves HOST and connects again for each request
steady.py STOP http HOST IP  the same, but connects to the address IP
steady.py STOP session HOST  sends all requests over one connection
steady.py STOP echo ADDRESS  sends ICMP echo requests, and prints the longest gap between replies in ms

The HTTP modes print `ok` or the error for each request.
"""

import http.client
import os
import socket
import sys
import time

# A request may be delayed for as long as a busy machine takes to restart a daemon.
TIMEOUT = 120
REQUEST_INTERVAL = 0.05
ECHO_INTERVAL = 0.005


def request_until(stop, host, address, reconnects):
    connection = http.client.HTTPConnection(host, timeout=TIMEOUT)
    while not os.path.exists(stop):
        try:
            if reconnects or not connection.sock:
                connection.close()
                connection.sock = socket.create_connection((socket.gethostbyname(address or host), 80), TIMEOUT)
            connection.request("GET", "/")
            response = connection.getresponse()
            print("ok" if response.read() == b"hello" else f"status {response.status}", flush=True)
        except (OSError, http.client.HTTPException) as error:
            print(time.strftime("%T"), repr(error), flush=True)
            connection.close()
        time.sleep(REQUEST_INTERVAL)


def echo_until(stop, address):
    # An echo request with identifier 1, sequence number 1 and its checksum (RFC 792).
    request = bytes.fromhex("0800f7fd00010001")
    client = socket.socket(type=socket.SOCK_RAW, proto=socket.IPPROTO_ICMP)
    client.settimeout(ECHO_INTERVAL)
    longest, last = 0, time.monotonic()
    while not os.path.exists(stop):
        try:
            client.sendto(request, (address, 0))
            client.recv(64)
        except OSError:
            continue
        longest, last = max(longest, time.monotonic() - last), time.monotonic()
        time.sleep(ECHO_INTERVAL)
    print(round(1000 * max(longest, time.monotonic() - last)))


def main(stop, mode, target, address=None):
    if mode == "echo":
        echo_until(stop, target)
    else:
        request_until(stop, target, address, reconnects=mode == "http")


main(*sys.argv[1:])
