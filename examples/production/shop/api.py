"""A stand-in for your own application. It counts its visitors in PostgreSQL."""

import contextlib
import os
import signal
import socket
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import psycopg

DRAIN_SECONDS = int(os.environ.get("DRAIN_SECONDS", "0"))


def count_visit():
    # A transaction would keep its locks for hours if this host lost power in the middle of it.
    with psycopg.connect(connect_timeout=3, autocommit=True) as database:
        # Another request may be creating the sequence at the same time.
        with contextlib.suppress(psycopg.errors.UniqueViolation, psycopg.errors.DuplicateTable):
            database.execute("CREATE SEQUENCE IF NOT EXISTS visits")
        return database.execute("SELECT nextval('visits')").fetchone()[0]


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        version = os.environ["VERSION"]
        if self.path == "/health":
            self.respond("ok")
        elif self.path == "/metrics":
            self.respond(f'shop_info{{version="{version}"}} 1')
        else:
            self.respond(f"version {version} on {socket.gethostname()}, visit {count_visit()}")

    def respond(self, text):
        self.send_response(200)
        self.send_header("Content-Type", "text/plain")
        self.end_headers()
        self.wfile.write(f"{text}\n".encode())


with ThreadingHTTPServer(("", 8080), Handler) as server:
    # Closing the server then waits for the requests in progress.
    server.daemon_threads = False
    signal.signal(signal.SIGTERM, lambda *_: threading.Timer(DRAIN_SECONDS, server.shutdown).start())
    server.serve_forever()
