#!/usr/bin/env bash
# Docker Engine 20.10.24: how long does an idle API connection stay open?
#
# Expected: until the engine stops. It sets a timeout for reading request headers, but no idle
# timeout.
#
# Observed: the engine closes it 300 s after the last response, because the header timeout starts
# before the next request does. An equally quiet event stream stays open, as does a connection used
# in the meantime. A closed connection therefore does not mean that the engine is stopping.
#
# Requires root, Debian 12 and its package registry, and takes five minutes. The engine runs in its
# own namespaces and a temporary directory.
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
export PATH=$PWD/tools/usr/bin:$PWD/tools/usr/sbin:$PATH
dockerd --version | grep 'version 20.10.24'
echo '{}' >settings
dockerd --config-file settings --data-root "$PWD/data" --host unix:///run/d.sock --bridge none --iptables=false >log 2>&1 &
exec python3 - <<'PYTHON'
import select, socket, time

def connect():
    for _ in range(600):
        connection = socket.socket(socket.AF_UNIX)
        if connection.connect_ex("/run/d.sock") == 0:
            return connection
        time.sleep(0.1)
    raise SystemExit("the engine does not listen")

def ask(connection, path):
    connection.sendall(f"GET {path} HTTP/1.1\r\nHost: docker\r\n\r\n".encode())
    assert connection.recv(4096).startswith(b"HTTP/1.1 200")
    return connection

def closes(connection, seconds):
    return bool(select.select([connection], [], [], seconds)[0]) and connection.recv(4096) == b""

used, events, quiet = (ask(connect(), path) for path in ["/_ping", "/events", "/_ping"])
begin = time.monotonic()
assert not closes(quiet, 150)
ask(used, "/_ping")
assert closes(quiet, 200)
after = time.monotonic() - begin
others = [closes(used, 5), closes(events, 5)]
print(f"the quiet connection was closed after {after:.0f} s; the used one: {others[0]}; the events: {others[1]}")
assert 295 < after < 320 and not any(others)
ask(connect(), "/_ping")
PYTHON
HOST
unshare --net --mount --pid --fork --mount-proc bash host.sh
