#!/usr/bin/env bash
# Docker Engine 20.10.24 with live restore: dockerd restarts while a network plugin is disabled, and
# a container on its network is removed. Is the endpoint deleted once the plugin is back?
#
# Expected: yes, since `docker rm` has succeeded.
#
# Observed: no. `docker network inspect` still lists the endpoint with its address, although the
# plugin, a stub, serves new containers. Output:
#
#   containers: none
#   endpoints: old 192.0.2.2/24
#
# Requires root, Debian 12 and its package registry. Docker runs in its own namespaces and a
# temporary directory.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work" 2>/dev/null || true' EXIT
cd "$work"
apt-get -qq download docker.io=20.10.24+dfsg1-1+deb12u1+b6 containerd=1.6.20~ds1-1+deb12u3 \
  runc=1.1.5+ds1-1+deb12u1 busybox-static=1:1.35.0-4+deb12u1+b1
for package in *.deb; do dpkg -x "$package" tools; done

cat >stub.py <<'PYTHON'
import http.server, json, socketserver

class Stub(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers.get("Content-Length") or 0))
        responses = {"/Plugin.Activate": {"Implements": ["NetworkDriver"]},
                     "/NetworkDriver.GetCapabilities": {"Scope": "local"},
                     "/NetworkDriver.Join": {"DisableGatewayService": True}}
        body = json.dumps(responses.get(self.path, {})).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass

socketserver.ThreadingUnixStreamServer("/run/stub.sock", Stub).serve_forever()
PYTHON

# The managed plugin only links its socket to the stub's.
install -D tools/bin/busybox plugin/rootfs/busybox
cat >plugin/config.json <<'JSON'
{"interface": {"socket": "stub.sock", "types": ["docker.networkdriver/1.0"]},
 "network": {"type": "host"},
 "entrypoint": ["/busybox", "sh", "-c",
   "/busybox ln -sf /run/stub.sock /run/docker/plugins/; trap exit TERM; /busybox sleep 9999 & wait"]}
JSON

cat >host.sh <<'HOST'
set -euo pipefail
mount -t tmpfs none /run
ip link set lo up
export PATH=$PWD/tools/usr/bin:$PWD/tools/usr/sbin:$PATH DOCKER_HOST=unix:///run/d.sock
eventually() { for _ in {1..120}; do "$@" >/dev/null 2>&1 && return; sleep 1; done; return 1; }
dockerd --version | grep 'version 20.10.24'
echo '{}' >settings
python3 stub.py &

start_engine() {
  dockerd --config-file settings --data-root "$PWD/data" --host "$DOCKER_HOST" --storage-driver vfs \
    --bridge none --iptables=false --live-restore >log 2>&1 &
  engine=$!
  eventually docker version
}

start_engine
tar -C tools -c bin/busybox | docker import - box >/dev/null
docker plugin create stub plugin >/dev/null
docker plugin enable stub >/dev/null
docker network create -d stub:latest --subnet 192.0.2.0/24 web >/dev/null
docker run -d --name old --network web box /bin/busybox sleep 600 >/dev/null

docker plugin disable -f stub >/dev/null
kill "$engine"
wait "$engine"
start_engine
docker rm -f old >/dev/null
docker plugin enable stub >/dev/null
docker run --rm --network web box /bin/busybox true
sleep 20

containers=$(docker ps -aq)
endpoints=$(docker network inspect -f '{{range .Containers}}{{.Name}} {{.IPv4Address}}{{end}}' web)
printf '%s\n' "containers: ${containers:-none}" "endpoints: $endpoints" | tee output
docker plugin disable -f stub >/dev/null
HOST
timeout -s KILL 300 unshare --net --mount --pid --kill-child --mount-proc bash host.sh
diff - output <<'OUTPUT'
containers: none
endpoints: old 192.0.2.2/24
OUTPUT
