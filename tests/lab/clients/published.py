"""A server that reports its clients' addresses, and its clients.

  serve NAME PORT                  responds to each line or datagram, over IPv4 and IPv6
  tcp|udp ADDRESS PORT [KEY=N...]  prints NAME and the address that the server saw, or the error.
                                   `up` and `down` are sizes in bytes, `source` is the own port,
                                   `df` is IP_MTU_DISCOVER, and `wait` the timeout in seconds
  names ADDRESS PORT [wait=N]      prints the first words of 40 greetings or responses, once each
  hold ADDRESS PORT FILE           uses one connection until FILE exists, and prints its responses
  exchange tcp|udp ADDRESS PORT [source=N]
                                   keeps using one flow, and prints each response, or the error
  repeat ADDRESS PORT FILE         connects until FILE exists, and prints the number of failures
"""

import contextlib
import os
import socket
import sys
import threading
import time

IP_MTU_DISCOVER = 10


def new_socket(protocol, address):
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    result = socket.socket(family, socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM)
    result.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    return result


def serve(name, port):
    def response(peer, request):
        text = f"{name} {peer[0].removeprefix('::ffff:')}\n"
        return text.encode().ljust(int(request.split()[0]), b".")

    def talk(connection, peer):
        with contextlib.suppress(OSError), connection, connection.makefile("rb") as lines:
            for line in lines:
                connection.sendall(response(peer, line))

    def answer_datagrams():
        while True:
            with contextlib.suppress(OSError):
                request, peer = udp.recvfrom(65535)
                udp.sendto(response(peer, request), peer)

    udp, tcp = new_socket("udp", "::"), new_socket("tcp", "::")
    for server in (udp, tcp):
        server.bind(("::", int(port)))
    tcp.listen()
    threading.Thread(target=answer_datagrams, daemon=True).start()
    while True:
        threading.Thread(target=talk, args=tcp.accept(), daemon=True).start()


def connect(protocol, address, port, source=0, df=None, wait=None):
    client = new_socket(protocol, address)
    client.settimeout(wait or (30 if protocol == "tcp" else 1))
    if df is not None:
        client.setsockopt(socket.IPPROTO_IP, IP_MTU_DISCOVER, df)
    if source:
        client.bind(("", source))
    client.connect((address, int(port)))
    return client


def ask(client, up=0, down=0):
    client.sendall(f"{down} ".encode().ljust(up - 1, b".") + b"\n")
    data = client.recv(65535)
    while client.type == socket.SOCK_STREAM and len(data) < down and (more := client.recv(1 << 20)):
        data += more
    if len(data) < max(down, 1):
        raise OSError("the response is too short")
    return data.split(b"\n")[0].decode()


def parse(settings):
    return {key: int(value) for key, value in (setting.split("=") for setting in settings)}


def names(address, port, *settings):
    found = set()
    for _ in range(40):
        with connect("tcp", address, port, **parse(["wait=2", *settings])) as client:
            found.add(ask(client).split()[0])
    print(*sorted(found))


def hold(address, port, stop_file):
    with connect("tcp", address, port, wait=120) as client:
        print(ask(client), flush=True)
        while not os.path.exists(stop_file):
            time.sleep(0.05)
            ask(client)
        print(ask(client))


def exchange(protocol, address, port, *settings):
    with connect(protocol, address, port, **parse(settings)) as client:
        if protocol == "tcp":
            client.settimeout(None)
        while True:
            try:
                print(ask(client), flush=True)
            except OSError:
                if protocol == "tcp":
                    raise
            time.sleep(0.2)


def repeat(address, port, stop_file):
    failures = 0
    print("started", flush=True)
    while not os.path.exists(stop_file):
        try:
            with connect("tcp", address, port, wait=120) as client:
                failures += not client.recv(100)
        except OSError as error:
            print(error, file=sys.stderr)
            failures += 1
        time.sleep(0.02)
    print(f"{failures} failed")


def once(protocol, address, port, *settings):
    options = parse(settings)
    sizes = {key: options.pop(key) for key in ("up", "down") if key in options}
    with connect(protocol, address, port, **options) as client:
        print(ask(client, **sizes))


def main(mode, *arguments):
    modes = {"serve": serve, "names": names, "hold": hold, "exchange": exchange, "repeat": repeat}
    try:
        if mode in modes:
            modes[mode](*arguments)
        else:
            once(mode, *arguments)
    except OSError as error:
        print(error)


main(*sys.argv[1:])
