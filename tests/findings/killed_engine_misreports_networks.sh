#!/usr/bin/env bash
# Docker Engine 20.10.24 with live restore: dockerd is killed during `docker network connect` or
# `disconnect`. Does `docker inspect` agree with the container's interfaces when dockerd is back?
#
# Expected: yes. The engine either completes the change or undoes it.
#
# Observed: no. It changes the interface first and the container's record last, and does not compare
# them when it starts. Output:
#
#   connect: recorded none, configured 192.0.2.2
#   disconnect: recorded 192.0.2.3, configured none
#
# The stub driver only provides the interfaces, and times the SIGKILL.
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
"""A driver that kills dockerd during a call if a file has the name of that call."""
import json, os, signal, socketserver, subprocess
from http.server import BaseHTTPRequestHandler

class Driver(BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        call = self.path.partition(".")[2]
        if os.path.exists(call):
            os.remove(call)
            os.kill(int(open("/run/docker.pid").read()), signal.SIGKILL)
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
export PATH=$PWD/tools/usr/bin:$PWD/tools/usr/sbin:$PATH DOCKER_HOST=unix:///run/d.sock
dockerd --version | grep 'version 20.10.24'
python3 driver.py &
echo '{}' >settings

start_engine() {
  rm -f /run/docker.pid
  dockerd --config-file settings --data-root "$PWD/data" --host "$DOCKER_HOST" --storage-driver vfs \
    --bridge none --iptables=false --live-restore >log 2>&1 &
  engine=$!
  disown
  until docker info >/dev/null 2>&1; do sleep 0.5; done
}
address() { grep -om 1 '192\.0\.2\.[2-9]\b' || echo none; }
# Runs `docker network VERB` for the container of that name, and kills dockerd during CALL.
interrupt() { # VERB CALL
  touch "$2"
  if docker network "$1" web "$1" 2>/dev/null; then exit 1; fi
  while [[ -e /proc/$engine || -e /proc/$(</run/docker/containerd/containerd.pid) ]]; do sleep 0.2; done
  start_engine
  recorded=$(docker inspect -f '{{range .NetworkSettings.Networks}}{{.IPAddress}} {{end}}' "$1")
  configured=$(docker exec "$1" /bin/busybox ip address)
  echo "$1: recorded $(address <<<"$recorded"), configured $(address <<<"$configured")" | tee -a output
}

start_engine
tar -C tools -c bin/busybox | docker import - box >/dev/null
docker network create --internal --subnet 198.51.100.0/24 base >/dev/null
docker network create -d driver --subnet 192.0.2.0/24 web >/dev/null
for name in connect disconnect; do
  docker run -d --name $name --network base box /bin/busybox sleep 600 >/dev/null
done

interrupt connect ProgramExternalConnectivity
docker network connect --ip 192.0.2.3 web disconnect
interrupt disconnect DeleteEndpoint
docker rm -f connect disconnect >/dev/null
HOST
timeout -s KILL 240 unshare --net --mount --pid --kill-child --mount-proc bash host.sh
diff - output <<'OUTPUT'
connect: recorded none, configured 192.0.2.2
disconnect: recorded 192.0.2.3, configured none
OUTPUT
