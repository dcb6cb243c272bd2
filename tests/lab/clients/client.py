#!/usr/bin/env python3
"""Load balancing test client for servers that respond with their identity and the client's
address. Run it inside a container's network namespace.

    client.py count ADDRESS PORT N       N connections, one after another; lines `N SERVER CLIENT`
    client.py udp ADDRESS PORT N         the same by UDP, two requests per flow, both to one server
    client.py sctp ADDRESS PORT N        the same by SCTP INIT (raw sockets, so kernel SCTP support
                                         is not needed); answers must come from ADDRESS
    client.py sctp-server ADDRESS PORT -  responds to SCTP INIT until it is killed
    client.py load ADDRESS PORT RATE     RATE connections per second until SIGINT or SIGTERM; lines
                                         `TIME SERVER MILLISECONDS` or `TIME failed REASON`
    client.py flow ADDRESS PORT RATE     one flow of datagrams, until SIGTERM; lines `TIME SERVER`. No
                                         response within ANSWER_TIME (0.2) seconds counts as `failed`
    client.py hold ADDRESS PORT RATE     one connection that is used RATE times per second, likewise
    client.py rate ADDRESS PORT N        N connections, one after another: how many per second, and
                                         their median, 99th percentile and least latency in microseconds
    client.py ping ADDRESS PORT N        the median round trip of N datagrams in microseconds, on one
                                         flow
"""
import collections
import os
import signal
import socket
import statistics
import struct
import sys
import threading
import time


def limit_time():
    """The timeout clock (see limit_ms in hosts.sh), up to four times slower under load."""
    try:
        with open("/proc/pressure/cpu") as pressure:
            stalled = int(pressure.readline().rpartition("=")[2]) / 1e6
    except OSError:
        stalled = 0
    return time.time() - stalled * 3 / 4


def ask(address, port, timeout=30):
    with socket.create_connection((address, port), timeout) as connection:
        answer = connection.recv(200).decode().strip()
    if not answer:
        raise OSError("no answer")
    return answer


def ask_in_time(address, port):
    begin = limit_time()
    answer = ask(address, port)
    took = limit_time() - begin
    if took > 10:
        raise OSError(f"{answer.split()[0]} answered after {took:.1f} s, which is more than 10")
    return answer


def show(answers):
    for answer, times in sorted(collections.Counter(answers).items()):
        print(times, answer)


def count(address, port, number):
    show(ask(address, port) for _ in range(int(number)))


def udp(address, port, number):
    def flow():
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
            client.settimeout(30)
            client.connect((address, port))
            answers = set()
            for _ in range(2):
                client.send(b"?")
                answers.add(client.recv(200).decode().strip())
        assert len(answers) == 1, f"one flow, answered by {answers}"
        return answers.pop()

    show(flow() for _ in range(int(number)))


def crc32c(data):
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


def sctp_packet(source, target, tag, kind, own_tag):
    # RFC 9260, sections 3.1 and 3.3.2: INIT (1) and INIT ACK (2) with the mandatory cookie (7).
    chunk = struct.pack("!IIHHI", own_tag, 65536, 1, 1, 1)
    if kind == 2:
        chunk += struct.pack("!HH4s", 7, 8, b"lab!")
    chunk = struct.pack("!BBH", kind, 0, 4 + len(chunk)) + chunk
    header = struct.pack("!HHI", source, target, tag)
    checksum = struct.pack("<I", crc32c(header + bytes(4) + chunk))
    return header + checksum + chunk


def sctp_socket():
    raw = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_SCTP)
    raw.settimeout(30)
    return raw


def sctp_parse(packet):
    body = packet[(packet[0] & 15) * 4:]
    source, target, tag = struct.unpack("!HHI", body[:8])
    return socket.inet_ntoa(packet[12:16]), source, target, tag, body[12], struct.unpack("!I", body[16:20])[0]


def sctp(address, port, number):
    raw, answers = sctp_socket(), []
    for source in range(20000, 20000 + int(number)):
        raw.sendto(sctp_packet(source, port, 0, 1, source), (address, 0))
        while True:
            sender, _, target, tag, kind, server = sctp_parse(raw.recv(2000))
            if target == source and kind == 2:
                break
        assert sender == address, f"answered by {sender} instead of {address}"
        assert tag == source
        answers.append(f"{server >> 24}.{server >> 16 & 255}.{server >> 8 & 255}.{server & 255}")
    show(answers)


def sctp_server(address, port, _):
    raw = sctp_socket()
    raw.settimeout(None)
    own_tag, = struct.unpack("!I", socket.inet_aton(address))
    while True:
        sender, source, target, _, kind, tag = sctp_parse(raw.recv(2000))
        if target == port and kind == 1:
            raw.sendto(sctp_packet(port, source, tag, 2, own_tag), (sender, 0))
            print(sender, flush=True)


def until_stopped():
    """A signal handler could deadlock in `stop.set()`, by interrupting the thread that holds its lock."""
    stop, signals = threading.Event(), {signal.SIGINT, signal.SIGTERM}

    def wait():
        signal.sigwait(signals)
        stop.set()

    signal.pthread_sigmask(signal.SIG_BLOCK, signals)
    threading.Thread(target=wait, daemon=True).start()
    return stop


def load(address, port, rate):
    stop, lock = until_stopped(), threading.Lock()
    workers, begin = 20, time.monotonic()

    def work(number):
        due = begin + number / float(rate)
        while not stop.is_set():
            time.sleep(max(0, due - time.monotonic()))
            due += workers / float(rate)
            at, asked = time.time(), time.monotonic()
            try:
                line = f"{ask_in_time(address, port).split()[0]} {(time.monotonic() - asked) * 1e3:.1f}"
            except OSError as error:
                line = f"failed {error}"
            with lock:
                print(f"{at:.3f} {line}", flush=True)

    threads = [threading.Thread(target=work, args=(n,)) for n in range(workers)]
    for thread in threads:
        thread.start()
    stop.wait()
    for thread in threads:
        thread.join()


def repeat(rate, question):
    stop = until_stopped()
    while not stop.wait(1 / float(rate)):
        try:
            line = question()
        except OSError as error:
            line = f"failed {error}"
        print(f"{time.time():.3f} {line}", flush=True)


def flow(address, port, rate):
    client = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    client.settimeout(float(os.environ.get("ANSWER_TIME", 0.2)))

    def question():
        client.sendto(b"?", (address, port))
        return client.recv(200).decode().split()[0]

    repeat(rate, question)


def hold(address, port, rate):
    connection = socket.create_connection((address, port), timeout=30)
    connection.recv(200)

    def question():
        connection.send(b"?\n")
        answer = connection.recv(200).decode().split()
        return answer[0] if answer else "failed closed"

    repeat(rate, question)


def rate(address, port, number):
    took = []
    for _ in range(int(number)):
        begin = time.monotonic()
        ask(address, port)
        took.append(time.monotonic() - begin)
    took.sort()
    latencies = statistics.median(took), took[len(took) * 99 // 100], took[0]
    print(round(len(took) / sum(took)), *(round(latency * 1e6) for latency in latencies))


def ping(address, port, number):
    client, took = socket.socket(socket.AF_INET, socket.SOCK_DGRAM), []
    client.settimeout(3)
    client.connect((address, port))
    for _ in range(int(number)):
        begin = time.monotonic()
        client.send(b"?")
        client.recv(200)
        took.append((time.monotonic() - begin) * 1e6)
    print(round(statistics.median(took)))


modes = [count, udp, sctp, sctp_server, load, flow, hold, rate, ping]
{mode.__name__.replace("_", "-"): mode for mode in modes}[sys.argv[1]](sys.argv[2], int(sys.argv[3]), sys.argv[4])
