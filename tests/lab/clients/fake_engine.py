"""Imitates engines that cannot run the plugin. Usage: fake_engine.py PODMAN_SOCKET ROOTLESS_SOCKET"""

import json
import sys
import threading
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingUnixStreamServer

PODMAN = {"_ping": "OK", "info": {}}
ROOTLESS = {"_ping": "OK", "info": {"SecurityOptions": ["name=rootless"]}, "plugins": []}


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        body = self.server.responses.get(self.path.rsplit("/", 1)[-1])
        self.send_response(404 if body is None else 200)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def log_message(self, *_):
        pass


for path, responses in zip(sys.argv[1:], [PODMAN, ROOTLESS]):
    server = ThreadingUnixStreamServer(path, Handler)
    server.responses = responses
    threading.Thread(target=server.serve_forever).start()
threading.Event().wait()
