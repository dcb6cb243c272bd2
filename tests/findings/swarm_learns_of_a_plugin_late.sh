#!/usr/bin/env bash
# Docker Engine 20.10.24 in a swarm: when do managers learn that a node has a new network plugin?
#
# Expected: within a second, as when a node is drained or labelled.
#
# Observed: `GET /info` lists the plugin immediately, but `GET /nodes` up to 20 s later, because
# nodes refresh their description every 20 s. Until then, no task on the plugin's networks is
# scheduled there, so a service created right after the plugin waits for no visible reason.
#
# Requires root, Debian 12 and its package registry. The engine runs in its own namespaces and a
# temporary directory. The plugin is a stub that accepts every call.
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
mkdir -p /run/docker/plugins
ip link set lo up
ip link add wire type veth peer name other
ip address add 192.0.2.1/24 dev wire
ip link set other up
ip link set wire up
export PATH=$PWD/tools/usr/bin:$PWD/tools/usr/sbin:$PATH
dockerd --version | grep 'version 20.10.24'
echo '{}' >settings
dockerd --config-file settings --data-root "$PWD/data" --host unix:///run/d.sock --bridge none --iptables=false >log 2>&1 &
exec python3 - <<'PYTHON'
import http.client, http.server, json, socket, socketserver, threading, time

class Stub(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers.get("Content-Length") or 0))
        answers = {"/Plugin.Activate": {"Implements": ["NetworkDriver"]},
                   "/NetworkDriver.GetCapabilities": {"Scope": "local"}}
        answer = json.dumps(answers.get(self.path, {})).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(answer)))
        self.end_headers()
        self.wfile.write(answer)

    def log_message(self, *_):
        pass

server = socketserver.ThreadingUnixStreamServer("/run/docker/plugins/stub.sock", Stub)
threading.Thread(target=server.serve_forever, daemon=True).start()

class Engine(http.client.HTTPConnection):
    def connect(self):
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(30)
        self.sock.connect("/run/d.sock")

def ask(method, path, body=None):
    engine = Engine("docker")
    engine.request(method, path, body and json.dumps(body), {"Content-Type": "application/json"})
    answer = engine.getresponse()
    text = answer.read()
    assert answer.status in (200, 201), (answer.status, text)
    return json.loads(text)

def until(is_so):
    begin = time.monotonic()
    while not is_so():
        assert time.monotonic() - begin < 60, "not within 60 s"
        time.sleep(0.1)
    return time.monotonic() - begin

def answers():
    try:
        return ask("GET", "/info")
    except (FileNotFoundError, ConnectionRefusedError):
        return None

def described():
    return [node["Description"].get("Engine") for node in ask("GET", "/nodes")]

until(answers)
ask("POST", "/swarm/init", {"ListenAddr": "192.0.2.1:2377", "AdvertiseAddr": "192.0.2.1"})
until(lambda: all(engine and engine.get("Plugins") for engine in described()))
ask("POST", "/networks/create", {"Name": "any", "Driver": "stub"})
at_once = until(lambda: "stub" in ask("GET", "/info")["Plugins"]["Network"])
late = until(lambda: any(plugin["Name"] == "stub" for engine in described() for plugin in engine["Plugins"]))
print(f"the engine names the plugin after {at_once:.1f} s, its entry among the nodes after {late:.1f} s")
assert at_once < 5 < late < 40
PYTHON
HOST
unshare --net --mount --pid --fork --mount-proc bash host.sh
