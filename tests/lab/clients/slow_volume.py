"""The volume plugin `slow`, whose unmounts wait until the file DIRECTORY/release exists.

Docker unmounts a container's volumes after it has deleted its endpoints, and before it records the
exit. This plugin holds a container in that state.

usage: slow_volume.py DIRECTORY
"""

import json
import sys
import time
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingUnixStreamServer

DIRECTORY = Path(sys.argv[1])


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        while self.path == "/VolumeDriver.Unmount" and not (DIRECTORY / "release").exists():
            time.sleep(0.1)

        # Docker ignores the fields that belong to other calls.
        response = {
            "Implements": ["VolumeDriver"],
            "Volume": {"Name": "slow"},
            "Mountpoint": str(DIRECTORY),
        }
        self.send_response_only(200)
        self.end_headers()
        self.wfile.write(json.dumps(response).encode())


ThreadingUnixStreamServer("/run/docker/plugins/slow.sock", Handler).serve_forever()
