"""Requests a site every 50 ms until the file STOP exists, each time on a new connection.

visitor.py STOP HOST TIMEOUT ADDRESS...

The variable INTERVAL selects another interval, in seconds. CERTIFICATE selects HTTPS, and names the
file of the certificate to expect. With DURATIONS, each line ends with the request's duration in seconds.

Takes the addresses in turn, and does not wait for a response before the next request. Prints the time
at which each request began, and then `ok` and the response, or else the error.
"""

import http.client
import itertools
import os
import ssl
import sys
import threading
import time

INTERVAL = float(os.environ.get("INTERVAL", "0.05"))
CERTIFICATE = os.environ.get("CERTIFICATE")
TLS = ssl.create_default_context(cafile=CERTIFICATE) if CERTIFICATE else None


def request(host, timeout, address):
    began = time.time()
    try:
        connection = http.client.HTTPConnection(address, timeout=timeout)
        if TLS:
            connection.port = http.client.HTTPS_PORT
            connection.connect()
            connection.sock = TLS.wrap_socket(connection.sock, server_hostname=host)
        connection.request("GET", "/", headers={"Host": host})
        response = connection.getresponse()
        body = response.read().decode().strip()
        result = f"ok {body}" if response.status == 200 else f"status {response.status} from {address}"
    except (OSError, http.client.HTTPException) as error:
        result = f"{error!r} from {address}"
    if "DURATIONS" in os.environ:
        result += f" {time.time() - began:.3f}"
    os.write(sys.stdout.fileno(), f"{began:.2f} {result}\n".encode())


def main(stop, host, timeout, *addresses):
    for address in itertools.cycle(addresses):
        if os.path.exists(stop):
            return
        threading.Thread(target=request, args=(host, float(timeout), address)).start()
        time.sleep(INTERVAL)


main(*sys.argv[1:])
