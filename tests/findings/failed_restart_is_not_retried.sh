#!/usr/bin/env bash
# Docker Engine 20.10.24: a container has `--restart always`, and its network driver fails one call
# during a restart. Does the engine try again?
#
# Expected: yes, with the usual back-off.
#
# Observed: no. The container stays exited, although `docker start` succeeds (moby#20363).
#
# Requires root, Debian 12 and its package registry. The engine runs in its own namespaces and a
# temporary directory.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work" 2>/dev/null || true' EXIT
cd "$work"
apt-get -qq download docker.io=20.10.24+dfsg1-1+deb12u1+b6 containerd=1.6.20~ds1-1+deb12u3 \
  runc=1.1.5+ds1-1+deb12u1 busybox-static=1:1.35.0-4+deb12u1+b1
for package in *.deb; do dpkg -x "$package" tools; done

cat >driver.py <<'PYTHON'
"""A driver that refuses one call if a file has the name of that call."""
import json, os, socketserver, subprocess
from http.server import BaseHTTPRequestHandler

class Driver(BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        call = self.path.partition(".")[2]
        if os.path.exists(call):
            os.remove(call)
            self.send_error(500)
            return
        join = {}
        if call == "Join":
            name = "v" + json.loads(body)["EndpointID"][:8]
            subprocess.run(["ip", "link", "add", name, "type", "veth"], check=True)
            join = {"InterfaceName": {"SrcName": name, "DstPrefix": "eth"}, "Gateway": "192.0.2.1"}
        response = {"/Plugin.Activate": {"Implements": ["NetworkDriver"]},
                    "/NetworkDriver.GetCapabilities": {"Scope": "local"},
                    "/NetworkDriver.Join": join}.get(self.path, {})
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(response).encode())

socketserver.UnixStreamServer("/run/docker/plugins/driver.sock", Driver).serve_forever()
PYTHON

cat >host.sh <<'HOST'
set -euo pipefail
mount -t tmpfs none /run
mkdir -p /run/docker/plugins
python3 driver.py &
export PATH=$PWD/tools/usr/bin:$PWD/tools/usr/sbin:$PATH DOCKER_HOST=unix:///run/d.sock
dockerd --version | grep 'version 20.10.24'
echo '{}' >settings
dockerd --config-file settings --data-root "$PWD/data" --host "$DOCKER_HOST" --storage-driver vfs \
  --bridge none --iptables=false >log 2>&1 &
until docker info >/dev/null 2>&1; do sleep 0.5; done

state() { docker inspect -f "{{.State.$1}}" app; }

tar -C tools -c bin/busybox | docker import - box >/dev/null
docker network create -d driver --subnet 192.0.2.0/24 web >/dev/null
docker run -d --name app --restart always --network web box /bin/busybox sleep 600 >/dev/null

touch CreateEndpoint
kill -9 "$(state Pid)"
while [[ -e CreateEndpoint ]]; do sleep 0.2; done
# The back-off starts at 0.1 s.
sleep 10
state Status | grep -x exited

docker start app >/dev/null
docker rm -f app >/dev/null
HOST
timeout -s KILL 240 unshare --net --mount --pid --kill-child --mount-proc bash host.sh
