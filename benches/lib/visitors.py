"""The visitors of a small server, for publish.sh.

  serve IDLE                          answers on TCP and UDP ports 80 and 81, and closes connections after IDLE seconds
  tcp|udp ADDRESS PORT RATE SECONDS   makes RATE requests a second, each from a new port, and prints how many were served
  fill ADDRESS PORT LIMIT OTHER-PORT  keeps up to LIMIT connections open. Prints how many it had at the first failure,
                                      and how many of 100 the other port then serves
"""

import asyncio
import resource
import socket
import sys
import time
from collections.abc import Awaitable

TIMEOUT = 2.5
background: list[asyncio.Task[None]] = []


class Echo(asyncio.DatagramProtocol):
    def connection_made(self, transport: asyncio.DatagramTransport) -> None:
        self.transport = transport

    def datagram_received(self, data: bytes, address: tuple[str, int]) -> None:
        self.transport.sendto(data, address)


async def serve(idle: float) -> None:
    async def greet(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"hello\n")
        await asyncio.sleep(idle)
        writer.close()

    for port in (80, 81):
        await asyncio.get_running_loop().create_datagram_endpoint(Echo, ("0.0.0.0", port))
        await asyncio.start_server(greet, "0.0.0.0", port, backlog=1024)
    await asyncio.Event().wait()


async def tcp(address: str, port: int) -> None:
    async def close_after_server() -> None:
        await reader.read()
        writer.close()

    reader, writer = await asyncio.open_connection(address, port)
    await reader.readline()
    background.append(asyncio.create_task(close_after_server()))


async def udp(address: str, port: int) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.setblocking(False)
        client.sendto(b"?", (address, port))
        await asyncio.get_running_loop().sock_recv(client, 100)


async def is_served(request: Awaitable[None]) -> bool:
    try:
        await asyncio.wait_for(request, TIMEOUT)
    except OSError:
        return False
    return True


async def visit(protocol: str, address: str, port: int, rate: int, seconds: int) -> None:
    request = tcp if protocol == "tcp" else udp
    begin = time.monotonic()
    results = []
    for number in range(rate * seconds):
        await asyncio.sleep(begin + number / rate - time.monotonic())
        results.append(asyncio.create_task(is_served(request(address, port))))
    print(sum(await asyncio.gather(*results)))


async def fill(address: str, port: int, limit: int, other_port: int) -> None:
    count = 0
    while count < limit and await is_served(tcp(address, port)):
        count += 1
    others = await asyncio.gather(*(is_served(tcp(address, other_port)) for _ in range(100)))
    print(count, sum(others))


_, open_files = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (open_files, open_files))
mode, first, *numbers = sys.argv[1:]
if mode == "serve":
    asyncio.run(serve(float(first)))
elif mode == "fill":
    asyncio.run(fill(first, *map(int, numbers)))
else:
    asyncio.run(visit(mode, first, *map(int, numbers)))
