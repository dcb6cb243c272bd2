"""The lab's internet, and a client for it.

  serve DIRECTORY          runs a name server that appends the queried names to DIRECTORY/queries, an
                           echo server on TCP and UDP ports 7000 and 7001, and a web server for DIRECTORY
                           on port 80, and on 443 if it has `server.pem`
  fresh COUNT [PORT]       looks up names that each have a new address, connects to that at once if
                           there is a PORT, and prints the number of failures
"""

import contextlib
import functools
import http.server
import ipaddress
import itertools
import os
import socket
import socketserver
import ssl
import struct
import sys
import threading

import dns

SERVER = "203.0.113.7"
TTL = 2
CNAME, PTR, MX, SRV = 5, 12, 15, 33
ZONE = {
    "api.example.": ["198.51.100.10", "2001:db8:1::10"],
    "evil.example.": ["198.51.100.66", "2001:db8:1::66"],
    "pkg.example.": ["198.51.100.22"],
    "notpkg.example.": ["198.51.100.23"],
    "deep.er.pkg.example.": ["198.51.100.21"],
    "old.pkg.example.": ["198.51.100.22"],
    "deb.pkg.example.": ["198.51.100.24"],
    "b.cdn.example.": ["198.51.100.20"],
    "big.pkg.example.": [f"198.51.{101 + n // 200}.{1 + n % 200}" for n in range(300)],
    "lan.pkg.example.": ["10.99.0.5"],
    "mapped.pkg.example.": ["::ffff:10.99.0.5"],
    "meta.pkg.example.": ["169.254.169.254"],
    "host.pkg.example.": ["192.0.2.1"],
    "db.corp.example.": ["10.99.0.6"],
    "docker.corp.example.": ["172.17.0.1"],
    "local.corp.example.": ["192.0.2.77"],
    "broadcast.corp.example.": ["192.168.77.255"],
    "anycast.corp.example.": ["fd77::"],
    "vip.corp.example.": ["10.99.0.7"],
    "meta.corp.example.": ["169.254.169.254"],
}
ALIASES = {"files.pkg.example.": "a.edge.example.", "a.edge.example.": "b.cdn.example."}
# The type and the data of each name's other record.
OTHERS = {
    "_http._tcp.deb.pkg.example.": (SRV, struct.pack(">3H", 10, 1, 80) + dns.encode("b.cdn.example")),
    "api.example.": (MX, struct.pack(">H", 10) + dns.encode("b.cdn.example")),
    "7.0.99.10.in-addr.arpa.": (PTR, dns.encode("sql01.corp.example")),
}
# The names below this one have another address each time.
ROTATING = ".new.pkg.example."
# The server of this name does not implement EDNS.
WITHOUT_EDNS = "old.pkg.example."
rotation = itertools.count(int(ipaddress.ip_address("198.18.0.1")))


def record(name, kind, data):
    return dns.encode(name) + struct.pack(">HHIH", kind, 1, TTL, len(data)) + data


def answer(query, limit):
    name, end = dns.read_name(query, 12)
    (kind,) = struct.unpack_from(">H", query, end)
    with open("queries", "a") as log:
        print(name, file=log)

    if name == WITHOUT_EDNS and query[11]:
        return query[:2] + struct.pack(">5H", 0x8181, 0, 0, 0, 0)

    records = []
    while name in ALIASES:
        records.append(record(name, CNAME, dns.encode(ALIASES[name])))
        name = ALIASES[name]
    addresses = [next(rotation)] if name.endswith(ROTATING) else ZONE.get(name, [])
    for address in map(ipaddress.ip_address, addresses):
        if kind == dns.TYPES["A" if address.version == 4 else "AAAA"]:
            records.append(record(name, kind, address.packed))
    if name in OTHERS and OTHERS[name][0] == kind:
        records.append(record(name, *OTHERS[name]))

    flags = 0x8180 if addresses or name in OTHERS else 0x8183
    if end + 4 + sum(map(len, records)) > limit:
        flags, records = flags | 0x0200, []
    return query[:2] + struct.pack(">5H", flags, 1, len(records), 0, 0) + query[12:end + 4] + b"".join(records)


class Names(socketserver.BaseRequestHandler):
    def handle(self):
        self.request[1].sendto(answer(self.request[0], 512), self.client_address)


class NamesOverTcp(socketserver.StreamRequestHandler):
    def handle(self):
        while length := self.rfile.read(2):
            response = answer(self.rfile.read(int.from_bytes(length, "big")), 65535)
            self.wfile.write(len(response).to_bytes(2, "big") + response)


class Echo(socketserver.StreamRequestHandler):
    def handle(self):
        for line in self.rfile:
            self.wfile.write(line)


class Web(http.server.SimpleHTTPRequestHandler):
    def log_message(self, *_):
        pass


class Server(socketserver.ThreadingTCPServer):
    address_family, request_queue_size, daemon_threads = socket.AF_INET6, 1024, True

    def handle_error(self, *_):
        pass


def echo_datagrams(port):
    """Replies from the address that each datagram was sent to."""
    server = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
    server.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
    server.bind(("::", port))
    while True:
        data, destination, _, client = server.recvmsg(65535, 64)
        with contextlib.suppress(OSError):
            server.sendmsg([data], destination, 0, client)


def serve(directory):
    os.chdir(directory)
    servers = [Server(("::", 53), NamesOverTcp), Server(("::", 80), Web)]
    servers += [Server(("::", port), Echo) for port in (7000, 7001)]
    if os.path.exists("server.pem"):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain("server.pem")
        servers.append(Server(("::", 443), Web))
        servers[-1].socket = context.wrap_socket(servers[-1].socket, server_side=True)

    loops = [server.serve_forever for server in servers]
    loops += [functools.partial(echo_datagrams, port) for port in (7000, 7001)]
    for loop in loops:
        threading.Thread(target=loop, daemon=True).start()
    socketserver.UDPServer((SERVER, 53), Names).serve_forever()


def fresh(count, port=None):
    failures = 0
    for number in range(int(count)):
        try:
            _, (address,), _ = dns.ask("127.0.0.11", f"n{number}{ROTATING}")
            if port:
                socket.create_connection((address, int(port)), dns.TIMEOUT).close()
        except (OSError, ValueError):
            failures += 1
    print(failures)


if __name__ == "__main__":
    {"serve": serve, "fresh": fresh}[sys.argv[1]](*sys.argv[2:])
