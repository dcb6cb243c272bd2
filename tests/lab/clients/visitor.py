"""Requests a site every 50 ms until the file STOP exists, each time on a new connection.

visitor.py STOP HOST TIMEOUT ADDRESS...

Takes the addresses in turn, and does not wait for a response before the next request. Prints the time
at which each request began, and then `ok` and the response, or else the error.
"""

import http.client
import itertools
import os
import sys
import threading
import time

INTERVAL = 0.05


def request(host, timeout, address):
    began = time.time()
    try:
        connection = http.client.HTTPConnection(address, timeout=timeout)
        connection.request("GET", "/", headers={"Host": host})
        response = connection.getresponse()
        body = response.read().decode().strip()
        result = f"ok {body}" if response.status == 200 else f"status {response.status} from {address}"
    except (OSError, http.client.HTTPException) as error:
        result = f"{error!r} from {address}"
    os.write(sys.stdout.fileno(), f"{began:.2f} {result}\n".encode())


def main(stop, host, timeout, *addresses):
    for address in itertools.cycle(addresses):
        if os.path.exists(stop):
            return
        threading.Thread(target=request, args=(host, float(timeout), address)).start()
        time.sleep(INTERVAL)


main(*sys.argv[1:])
