#!/usr/bin/env bash
# Docker Engine 20.10.24, `GET /info`: what swarm state does an engine report while shutting down?
#
# Expected: that it is a member. Stopping is not leaving, and it is still a member after a restart.
#
# Observed: it immediately stops accepting connections, but serves open ones for a second or more.
# On those it reports `LocalNodeState: inactive`, like an engine that has left or never joined a
# swarm. A client can only tell the difference by opening a new connection, which a stopping engine
# does not accept.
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
ip link add wire type veth peer name other
ip address add 192.0.2.1/24 dev wire
ip link set other up
ip link set wire up
export PATH=$PWD/tools/usr/bin:$PWD/tools/usr/sbin:$PATH
dockerd --version | grep 'version 20.10.24'
echo '{}' >settings
dockerd --config-file settings --data-root "$PWD/data" --host unix:///run/d.sock --bridge none --iptables=false >log 2>&1 &
exec python3 - $! <<'PYTHON'
import http.client, json, os, signal, socket, sys, time

class Engine(http.client.HTTPConnection):
    def connect(self):
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(20)
        self.sock.connect("/run/d.sock")

def state(engine):
    engine.request("GET", "/info")
    return json.loads(engine.getresponse().read())["Swarm"]["LocalNodeState"]

end = time.monotonic() + 30
while True:
    try:
        engine = Engine("docker")
        engine.request("POST", "/swarm/init", '{"ListenAddr": "192.0.2.1:2377", "AdvertiseAddr": "192.0.2.1"}',
                       {"Content-Type": "application/json"})
        answer = engine.getresponse()
        answer.read()
        assert answer.status == 200, answer.status
        break
    except (FileNotFoundError, ConnectionRefusedError):
        assert time.monotonic() < end, open("log").read()
        time.sleep(0.1)
print("before:", state(engine))
assert state(engine) == "active"
os.kill(int(sys.argv[1]), signal.SIGTERM)
time.sleep(0.5)
said = state(engine)
print("half a second after SIGTERM, on the open connection:", said)
try:
    Engine("docker").connect()
    new = "accepted"
except OSError as error:
    new = type(error).__name__
print("on a new one:", new)
assert said == "inactive" and new != "accepted"
PYTHON
HOST
unshare --net --mount --pid --fork --mount-proc bash host.sh
