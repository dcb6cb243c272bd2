"""failover.py STOP-FILE TARGET: tries TARGET every 50 ms until STOP-FILE exists, and then prints when the last attempt
that failed began, in Unix milliseconds, and how many failed.

TARGET is ADDRESS:PORT, or NAME:PORT to ask Docker's DNS server each time and use its first answer, or the path of a
catalog's socket to use its containers in turn, as a proxy without a health check does. With udp:ADDRESS:PORT, it
uses 16 flows with fixed source ports in turn.
"""
import http.client
import json
import os
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor

INTERVAL, TIMEOUT = 0.05, float(os.environ.get("TIMEOUT", "0.5"))
stop_file, target = sys.argv[1:]
flows = [socket.socket(type=socket.SOCK_DGRAM) for _ in range(16)] if target.startswith("udp:") else []
target = target.removeprefix("udp:")


def look_up(name):
    labels = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
    query = b"\0\1\1\0\0\1\0\0\0\0\0\0" + labels + b"\0\0\1\0\1"
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.settimeout(TIMEOUT)
        server.sendto(query, ("127.0.0.11", 53))
        answers = server.recv(1500)[len(query):]
    # The address follows type A, class IN, the TTL and the length.
    start = answers.index(b"\0\1\0\1") + 10
    return socket.inet_ntoa(answers[start:start + 4])


def listed():
    catalog = http.client.HTTPConnection("docker")
    with socket.socket(socket.AF_UNIX) as catalog.sock:
        catalog.sock.connect(target)
        catalog.request("GET", "/containers/json")
        containers = json.load(catalog.getresponse())
    return [network["IPAddress"] for one in containers for network in one["NetworkSettings"]["Networks"].values()]


def destination(number):
    if target.startswith("/"):
        addresses = listed()
        return addresses[number % len(addresses)], 80
    host, port = target.rsplit(":", 1)
    return host if host[0].isdigit() else look_up(host), int(port)


def exchange(flow: socket.socket, address: tuple[str, int]) -> None:
    flow.settimeout(TIMEOUT)
    flow.sendto(b"?", address)
    flow.recv(200)


def attempt(number):
    begin = time.time()
    try:
        if flows:
            exchange(flows[number % len(flows)], destination(number))
        else:
            socket.create_connection(destination(number), TIMEOUT).close()
    except (OSError, ValueError, ZeroDivisionError):
        return begin
    return None


with ThreadPoolExecutor(32) as pool:
    attempts = []
    while not os.path.exists(stop_file):
        attempts.append(pool.submit(attempt, len(attempts)))
        time.sleep(INTERVAL)
failures = [one.result() for one in attempts if one.result()]
print(int(1000 * max(failures, default=0)), len(failures))
