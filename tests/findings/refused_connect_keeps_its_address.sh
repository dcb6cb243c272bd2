#!/usr/bin/env bash
# Docker Engine 20.10.24: a network driver returns an error from `Join` during `docker network
# connect`. What does `docker inspect` show afterwards?
#
# Expected: the container's networks as they were before, since the command has failed.
#
# Observed: the engine deletes the endpoint and frees its address, but keeps both in the container's
# record. The next container gets the same address, so two running containers claim it. Engine
# 28.5.2 does the same. Output:
#
#   connect: Error response from daemon: remote: refused
#   first: 192.0.2.2
#   second: 192.0.2.2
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
"""A driver that creates no interfaces, and refuses Join while the file `refuse` exists."""
import json, os, socketserver
from http.server import BaseHTTPRequestHandler

class Driver(BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def do_POST(self):
        self.rfile.read(int(self.headers.get("Content-Length") or 0))
        join = {"Err": "refused"} if os.path.exists("refuse") else {"DisableGatewayService": True}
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
export PATH=$PWD/tools/usr/bin:$PWD/tools/usr/sbin:$PATH DOCKER_HOST=unix:///run/d.sock
dockerd --version | grep 'version 20.10.24'
python3 driver.py &
echo '{}' >settings
dockerd --config-file settings --data-root "$PWD/data" --host "$DOCKER_HOST" --storage-driver vfs \
  --bridge none --iptables=false >log 2>&1 &
timeout 60 sh -c 'until docker info >/dev/null 2>&1; do sleep 0.5; done'

tar -C tools -c bin/busybox | docker import - box >/dev/null
docker network create -d driver --subnet 198.51.100.0/24 base >/dev/null
docker network create -d driver --subnet 192.0.2.0/24 web >/dev/null
start() { docker run -d --name "$1" --network "$2" box /bin/busybox sleep 600 >/dev/null; }
address() { docker inspect -f '{{.NetworkSettings.Networks.web.IPAddress}}' "$1"; }

start first base
touch refuse
if error=$(docker network connect web first 2>&1); then exit 1; fi
rm refuse
start second web

first=$(address first) second=$(address second)
docker rm -f first second >/dev/null
printf '%s\n' "connect: $error" "first: $first" "second: $second"
[[ $first == 192.0.2.2 && $second == 192.0.2.2 ]]
HOST
unshare --net --mount --pid --fork --mount-proc bash host.sh
