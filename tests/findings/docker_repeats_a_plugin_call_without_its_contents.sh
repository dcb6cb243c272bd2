#!/usr/bin/env bash
# Docker Engine 20.10.24: what happens when a network driver exits while handling a call?
#
# Expected: the engine reports the failure, since the driver may have done the work, or retries the
# same call.
#
# Observed: it retries the call (here `NetworkDriver.CreateNetwork`) after a second with an empty
# body, because the first attempt consumed it. A driver that treats this as an empty request reports
# success, leaving the engine with a network whose name and subnet the driver does not know. Engine
# 28.5.2 does the same.
#
# Requires root, Debian 12 and its package registry. The engine runs in its own namespaces and a
# temporary directory.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work" 2>/dev/null || true' EXIT
cd "$work"
apt-get -qq download docker.io=20.10.24+dfsg1-1+deb12u1+b6 containerd=1.6.20~ds1-1+deb12u3 \
  runc=1.1.5+ds1-1+deb12u1
for package in *.deb; do dpkg -x "$package" tools; done

cat >host.sh <<'HOST'
set -euo pipefail
mount -t tmpfs none /run
ip link set lo up
mkdir -p /run/docker/plugins
export PATH=$PWD/tools/usr/bin:$PWD/tools/usr/sbin:$PATH
dockerd --version | grep 'version 20.10.24'
echo '{}' >settings
dockerd --config-file settings --data-root "$PWD/data" --host unix:///run/d.sock --bridge none --iptables=false >log 2>&1 &
exec python3 - <<'PYTHON'
import http.client, json, os, socket, socketserver, threading, time
from http.server import BaseHTTPRequestHandler

bodies = []

class Driver(BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        answer = {"/Plugin.Activate": {"Implements": ["NetworkDriver"]},
                  "/NetworkDriver.GetCapabilities": {"Scope": "local"}}.get(self.path, {})
        if self.path == "/NetworkDriver.CreateNetwork":
            bodies.append(body)
            if len(bodies) == 1:
                # Simulate the process being killed.
                self.connection.shutdown(socket.SHUT_RDWR)
                self.close_connection = True
                return
        answer = json.dumps(answer).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(answer)))
        self.end_headers()
        self.wfile.write(answer)

class Server(socketserver.ThreadingMixIn, socketserver.UnixStreamServer):
    daemon_threads = True

    def get_request(self):
        return super().get_request()[0], ("engine", 0)

server = Server("/run/docker/plugins/driver.sock", Driver)
threading.Thread(target=server.serve_forever, daemon=True).start()

class Engine(http.client.HTTPConnection):
    def connect(self):
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(40)
        self.sock.connect("/run/d.sock")

request = {"Name": "web", "Driver": "driver", "IPAM": {"Config": [{"Subnet": "192.0.2.0/24"}]}}
end = time.monotonic() + 30
while True:
    try:
        engine = Engine("docker")
        engine.request("POST", "/networks/create", json.dumps(request), {"Content-Type": "application/json"})
        answer = engine.getresponse()
        print("the engine answers", answer.status, answer.read().decode().strip()[:40])
        break
    except (FileNotFoundError, ConnectionRefusedError):
        assert time.monotonic() < end, open("log").read()
        time.sleep(0.1)
for number, body in enumerate(bodies, 1):
    print(f"call {number}: {len(body)} bytes")
assert answer.status == 201 and len(bodies) == 2
assert b"192.0.2.0/24" in bodies[0] and bodies[1] == b""
PYTHON
HOST
unshare --net --mount --pid --fork --mount-proc bash host.sh
