#!/usr/bin/env bash
# Docker Engine 20.10.24: can an IPAM driver tell which container asks for an address?
#
# Expected: a request names the container or its endpoint, or has a MAC address that stays the same,
# so that a driver can give a restarted container its previous address.
#
# Observed: a request has only the pool's ID. With the capability `RequiresMACAddress`, it also has a
# MAC address, which is random at every start. The order of the requests is no clue either: a
# starting Engine restarts its containers concurrently, and its API does not respond until they
# run (moby, `daemon/daemon.go`, `restore`). Engines 26.1.5 and 28.5.2 send the same. According to
# its source, Engine 29 adds the option `com.docker.network.endpoint.name` (moby commit c6717f4387).
#
# Requires root, Debian 12 and its package registry. The engine runs in its own namespaces and a
# temporary directory. The container runs `ldconfig`, because that is linked statically.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work" 2>/dev/null || true' EXIT
cd "$work"
apt-get -qq download docker.io=20.10.24+dfsg1-1+deb12u1+b6 containerd=1.6.20~ds1-1+deb12u3 \
  runc=1.1.5+ds1-1+deb12u1
for package in *.deb; do dpkg -x "$package" tools; done

cat >driver.py <<'PYTHON'
import json, socketserver
from http.server import BaseHTTPRequestHandler

ANSWERS = {
    "/Plugin.Activate": {"Implements": ["IpamDriver"]},
    "/IpamDriver.GetCapabilities": {"RequiresMACAddress": True},
    "/IpamDriver.GetDefaultAddressSpaces": {"LocalDefaultAddressSpace": "local"},
    "/IpamDriver.RequestPool": {"PoolID": "pool", "Pool": "192.0.2.0/24",
                                "Data": {"com.docker.network.gateway": "192.0.2.1/24"}},
    "/IpamDriver.RequestAddress": {"Address": "192.0.2.2/24"},
}

class Driver(BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        if self.path == "/IpamDriver.RequestAddress":
            print(body.decode().strip(), flush=True)
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(ANSWERS.get(self.path, {})).encode())

socketserver.UnixStreamServer("/run/docker/plugins/stub.sock", Driver).serve_forever()
PYTHON

cat >host.sh <<'HOST'
set -euo pipefail
mount -t tmpfs none /run
mkdir -p /run/docker/plugins
export PATH=$PWD/tools/usr/bin:$PWD/tools/usr/sbin:$PATH DOCKER_HOST=unix:///run/d.sock
dockerd --version
python3 driver.py >requests &
echo '{}' >settings
dockerd --config-file settings --data-root "$PWD/data" --host "$DOCKER_HOST" --bridge none \
  --iptables=false --storage-driver vfs >log 2>&1 &
timeout 60 sh -c 'until docker info >/dev/null 2>&1; do sleep 0.2; done'

tar -C /sbin -c ldconfig | docker import - tiny >/dev/null
docker network create --ipam-driver stub web >/dev/null
id=$(docker create --name shop --network web tiny /ldconfig --version)
for _ in 1 2; do docker start -a shop >/dev/null; done

cat requests
[[ $(grep -c macaddress requests) == 2 && $(sort -u requests | wc -l) == 2 ]]
if grep -e shop -e "${id:0:12}" requests; then exit 1; fi
HOST
unshare --net --mount --pid --fork --mount-proc bash host.sh
