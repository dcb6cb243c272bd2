#!/usr/bin/env bash
# Docker Engine 20.10.24 in a swarm: a manager becomes leader while a network plugin is disabled,
# and the plugin is enabled later. Does swarm still know which addresses its tasks have?
#
# Expected: yes. They are in the Raft store, and swarm retries the allocations that failed.
#
# Observed: no. An existing service gets a new virtual IP, which is the address of an existing task,
# and a new task gets the address of another. The failed restoration discards the virtual IPs. Tasks
# are queued for a retry, but dropped from the queue at their next status update, because they look
# allocated (swarmkit, manager/allocator/network.go, doTaskAlloc). After a restart with the plugin
# enabled, addresses stay unique. Built-in drivers are always available, so they are not affected.
#
# Requires root, Debian 12 and its package registry. The engine runs in its own namespaces and a
# temporary directory. The plugin is a stub. Tasks stay pending, so they survive a restart.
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
                     "/NetworkDriver.GetCapabilities": {"Scope": "global"}}
        body = json.dumps(responses.get(self.path, {})).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass

socketserver.ThreadingUnixStreamServer("/run/stub.sock", Stub).serve_forever()
PYTHON

# Swarm requires a managed plugin. This one only links its socket to the stub's.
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
ip link add wire type veth peer name other
ip address add 192.0.2.1/24 dev wire
ip link set other up
ip link set wire up
export PATH=$PWD/tools/usr/bin:$PWD/tools/usr/sbin:$PATH DOCKER_HOST=unix:///run/d.sock
eventually() { for _ in {1..600}; do "$@" >/dev/null 2>&1 && return; sleep 0.2; done; return 1; }
dockerd --version | grep 'version 20.10.24'
echo '{}' >settings
python3 stub.py &

start() {
  dockerd --config-file settings --data-root "$PWD/data" --host "$DOCKER_HOST" --bridge none \
    --iptables=false >log 2>&1 &
  engine=$!
  eventually docker version
}
restart() { kill "$engine"; wait "$engine"; start; eventually docker node ls; }
service() {
  docker service create -d --no-resolve-image --network web --constraint node.labels.none==x \
    --name "$@" none >/dev/null
}
task() { docker inspect -f '{{index (index .NetworksAttachments 0).Addresses 0}}' "$(docker service ps -q "$1")"; }
vip() { docker service inspect -f '{{(index .Endpoint.VirtualIPs 0).Addr}}' "$1" | grep /; }
is_allocated() { [[ $(docker network inspect -f '{{.Driver}}' "$1") == stub* ]]; }

start
docker plugin create stub plugin >/dev/null
docker plugin enable stub >/dev/null
docker swarm init --advertise-addr 192.0.2.1 >/dev/null
docker network create -d stub:latest --subnet 10.9.0.0/24 web >/dev/null
service old --endpoint-mode dnsrr
eventually task old

restart
service control
eventually task control
addresses() { echo "$(task old) $(vip control) $(task control)"; }
before=$(addresses)
echo "old task, control VIP, control task after a restart with the plugin: $before"

docker plugin disable -f stub >/dev/null
restart
eventually grep 'failed allocating network .* during init' log
# The scheduler reconsiders the pending tasks and updates their status.
docker node update --label-add any=label "$(docker node ls -q)" >/dev/null
sleep 5
docker plugin enable stub >/dev/null
# Freeing a network triggers the retry, which otherwise takes five minutes.
docker network create -d stub:latest --subnet 10.8.0.0/24 trigger >/dev/null
eventually is_allocated trigger
docker network rm trigger >/dev/null
sleep 5
service new
eventually task new

echo "after a restart without it: $(addresses); new task: $(task new)"
[[ $(tr ' ' '\n' <<<"$before" | sort -u | wc -l) == 3 ]]
[[ $(vip control) == "$(task old)" && $(task new) == "$(task control)" ]]
HOST
unshare --net --mount --pid --fork --mount-proc bash host.sh
