"""Long-lived flows to replicas of `answer`.

  udp ADDRESS PORT FIRST     asks once from each of 24 source ports from FIRST on, and prints how many replicas
                             respond, or `lost` if any flow gets no response
  tcp ADDRESS PORT REPLICA   connects until it reaches the replica with that address, which needs HOLD=1. Prints
                             `connected`, keeps using the connection, and prints the error that ends it
"""

import socket
import sys
import time

FLOWS = 24


def udp(target: tuple[str, int], first_port: int) -> None:
    replicas: set[bytes] = set()
    is_lost = False
    for port in range(first_port, first_port + FLOWS):
        with socket.socket(type=socket.SOCK_DGRAM) as client:
            # The other flows must still be used, or their conntrack entries would expire.
            client.settimeout(0.01 if is_lost else 1)
            client.bind(("", port))
            client.sendto(b"?", target)
            try:
                replicas.add(client.recv(200).split()[0])
            except TimeoutError:
                is_lost = True
    print("lost" if is_lost else len(replicas))


def tcp(target: tuple[str, int], replica: str) -> None:
    client = socket.create_connection(target)
    while client.recv(200).split()[0].decode() != replica:
        client.close()
        client = socket.create_connection(target)

    print("connected", flush=True)
    try:
        while client.send(b"?\n") and client.recv(200):
            time.sleep(0.2)
    except OSError as error:
        print(error)


mode, address, port, argument = sys.argv[1:]
if mode == "udp":
    udp((address, int(port)), int(argument))
else:
    tcp((address, int(port)), argument)
