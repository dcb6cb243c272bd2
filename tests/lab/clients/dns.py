#!/usr/bin/env python3
"""A minimal DNS client and server for tests.

dns.py ask SERVER NAME [TYPE] [tcp|udp] [EDNS-SIZE]   prints the code, `tc` if truncated, and the answers;
                                                      gives up after TIMEOUT (5) seconds
dns.py ttl SERVER NAME                                prints the TTLs of the answers
dns.py time SERVER NAME tcp|udp                       prints the median response time in microseconds; a
                                                      failure counts as TIMEOUT
dns.py nonsense SERVER COUNT                          sends malformed queries
dns.py flood SERVER FILE                              creates FILE, and until it is removed, sends queries
                                                      and leaves TCP connections idle
dns.py saturate SERVER NAME tcp|udp FILE              creates FILE, and until it is removed, sends queries
                                                      as fast as it can
dns.py watch SERVER NAME RATE SECONDS                 prints `MILLISECONDS CODE ANSWERS...` for each query
dns.py serve ADDRESS                                  answers every query, for testing forwarding, and logs
                                                      the names in logged.example to standard error
"""
import contextlib
import os
import random
import selectors
import socket
import struct
import sys
import threading
import time

TIMEOUT = float(os.environ.get("TIMEOUT", 5))
TYPES = {"A": 1, "PTR": 12, "MX": 15, "TXT": 16, "AAAA": 28}
CODES = {0: "NOERROR", 1: "FORMERR", 2: "SERVFAIL", 3: "NXDOMAIN", 4: "NOTIMP", 5: "REFUSED"}


def encode(name):
    labels = [label.encode() for label in name.rstrip(".").split(".") if label]
    return b"".join(bytes([len(label)]) + label for label in labels) + b"\0"


def query(name, kind, edns=0):
    number = random.randrange(65536)
    header = struct.pack(">6H", number, 0x0100, 1, 0, 0, 1 if edns else 0)
    extra = b"\0" + struct.pack(">HHIH", 41, edns, 0, 0) if edns else b""
    return header + encode(name) + struct.pack(">2H", TYPES[kind], 1) + extra


def read_name(message, at):
    labels, end = [], None
    while message[at]:
        if message[at] >= 0xC0:
            end = end or at + 2
            at = (message[at] & 0x3F) << 8 | message[at + 1]
        else:
            labels.append(message[at + 1:at + 1 + message[at]].decode())
            at += 1 + message[at]
    return ".".join(labels) + ".", end or at + 1


def read(message):
    """Returns the response code (with tc if truncated), the answer data and the TTLs."""
    _, flags, questions, answers, _, _ = struct.unpack(">6H", message[:12])
    at = 12
    for _ in range(questions):
        at = read_name(message, at)[1] + 4
    data, ttls = [], set()
    for _ in range(answers):
        at = read_name(message, at)[1]
        kind, _, ttl, length = struct.unpack(">HHIH", message[at:at + 10])
        ttls.add(ttl)
        at += 10
        if kind == 1:
            data.append(socket.inet_ntop(socket.AF_INET, message[at:at + 4]))
        elif kind == 28:
            data.append(socket.inet_ntop(socket.AF_INET6, message[at:at + 16]))
        elif kind == 12:
            data.append(read_name(message, at)[0])
        else:
            data.append(message[at:at + length].hex())
        at += length
    code = CODES.get(flags & 15, str(flags & 15))
    return code + (" tc" if flags & 0x0200 else ""), data, ttls


def ask(server, name, kind="A", over="udp", edns=0):
    return read(exchange(server, query(name, kind, int(edns)), over))


def exchange(server, asked, over):
    if over == "tcp":
        with socket.create_connection((server, 53), TIMEOUT) as stream:
            stream.sendall(struct.pack(">H", len(asked)) + asked)
            file = stream.makefile("rb")
            if not (length := file.read(2)):
                raise ConnectionError("Connection closed without a response")
            answer = file.read(struct.unpack(">H", length)[0])
    else:
        with socket.socket(socket.AF_INET6 if ":" in server else socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.settimeout(TIMEOUT)
            sock.connect((server, 53))
            sock.send(asked)
            answer = sock.recv(65535)
    assert answer[:2] == asked[:2]
    return answer


def measure(server, name, over):
    times = []
    for _ in range(200):
        asked = query(name, "A")
        begin = time.perf_counter_ns()
        try:
            exchange(server, asked, over)
            times.append(time.perf_counter_ns() - begin)
        except OSError:
            times.append(int(TIMEOUT * 1e9))
        # Real queries find the server asleep.
        time.sleep(0.001)
    print(sorted(times)[len(times) // 2] // 1000)


def watch(server, name, rate, seconds):
    """Sends queries at a constant rate, regardless of responses."""
    sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    sock.connect((server, 53))
    sock.setblocking(False)
    selector = selectors.DefaultSelector()
    selector.register(sock, selectors.EVENT_READ)
    begin = due = time.time()
    while due < begin + float(seconds):
        sock.send(query(name, "A"))
        due += 1 / float(rate)
        while (left := due - time.time()) > 0:
            for _ in selector.select(left):
                code, data, _ = read(sock.recv(65535))
                print(int(time.time() * 1000), code, *sorted(data), flush=True)


def connect_many(server, count):
    """Opens non-blocking connections, without waiting for those that the server has no room for."""
    streams = [socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK) for _ in range(count)]
    for stream in streams:
        stream.connect_ex((server, 53))
    return streams


def saturate(server, name, over, path):
    asked = query(name, "A")
    if over == "tcp":
        sockets, message = connect_many(server, 200), struct.pack(">H", len(asked)) + asked
    else:
        sockets, message = [socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)] * 200, asked
        sockets[0].connect((server, 53))
    open(path, "w").close()
    while os.path.exists(path):
        for sock in sockets:
            with contextlib.suppress(OSError):
                sock.send(message)
                # A server stops reading from a connection whose responses pile up.
                if over == "tcp":
                    sock.recv(65535)


def flood(server, path):
    """Sends about 10,000 queries per second without reading the responses."""
    idle = connect_many(server, 200)
    open(path, "w").close()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        while os.path.exists(path):
            for _ in range(1000):
                sock.sendto(query("noisy", "A"), (server, 53))
            time.sleep(0.1)
    for stream in idle:
        stream.close()


def nonsense(server, count):
    """Sends random data and corrupted or truncated queries, without waiting for responses."""
    chance = random.Random(1)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        for number in range(int(count)):
            datagram = bytearray(query("foo.weave.local", "A", 4096))
            if number % 4 == 0:
                datagram = bytearray(chance.randbytes(chance.randrange(600)))
            for _ in range(min(len(datagram), chance.randrange(4))):
                datagram[chance.randrange(len(datagram))] = chance.randrange(256)
            datagram = datagram[:chance.randrange(len(datagram) + 1)] if number % 3 == 0 else datagram
            sock.sendto(datagram, (server, 53))


def answer(asked):
    """Builds an authoritative response with mixed case and an unknown additional record."""
    text, end = read_name(asked, 12)
    end += 4
    if text.endswith(".logged.example."):
        print(text, file=sys.stderr, flush=True)
    name, kind = asked[12:end - 4], struct.unpack(">H", asked[end - 4:end - 2])[0]
    data = {1: bytes([203, 0, 113, 7]), 15: b"\0\x05" + encode("Mail.Example.org")}.get(kind, b"\x04test")
    data = {12: encode("external.example.org"), 28: b"\x20\x01\x0d\xb8" + bytes(12)}.get(kind, data)
    record = name + struct.pack(">HHIH", kind, 1, 300, len(data)) + data
    extra = b"\0" + struct.pack(">HHIH", 65280, 1, 7, 3) + b"xyz"
    header = asked[:2] + struct.pack(">5H", 0x8580, 1, 1, 0, 1)
    return header + asked[12:end] + record + extra


def serve(address):
    def over_tcp():
        listener = socket.create_server((address, 53))
        while True:
            stream = listener.accept()[0]
            file = stream.makefile("rb")
            length = file.read(2)
            if len(length) == 2:
                reply = answer(file.read(struct.unpack(">H", length)[0]))
                stream.sendall(struct.pack(">H", len(reply)) + reply)
            stream.close()

    threading.Thread(target=over_tcp, daemon=True).start()
    sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    sock.bind((address, 53))
    while True:
        asked, who = sock.recvfrom(4096)
        sock.sendto(answer(asked), who)


if __name__ == "__main__":
    command, *words = sys.argv[1:]
    if command == "ask":
        code, data, _ = ask(*words)
        print(code, *sorted(data))
    elif command == "ttl":
        print(*sorted(ask(*words)[2]))
    else:
        others = {"watch": watch, "serve": serve, "nonsense": nonsense, "flood": flood, "saturate": saturate,
                  "time": measure}
        others[command](*words)
