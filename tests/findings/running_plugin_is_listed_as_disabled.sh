#!/usr/bin/env bash
# Docker Engine 20.10.24: what is the state of a managed plugin after the client cancels `enable`?
#
# Expected: a plugin listed as disabled is not running, and stays disabled until it is enabled
# again.
#
# Observed: for about half a second, however fast the plugin starts, it runs and listens while `GET
# /plugins` reports `"Enabled": false`. The engine continues without the client and then lists the
# plugin as enabled. There is no intermediate state; only the directory /run/docker/plugins/ID shows
# that it is starting. Output:
#
#   listening, client gone: enabled=false
#   two seconds later: enabled=true
#
# Requires root, gcc, Debian 12 and its package registry. The engine runs in its own namespaces and
# a temporary directory.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work" 2>/dev/null || true' EXIT
cd "$work"
apt-get -qq download docker.io=20.10.24+dfsg1-1+deb12u1+b6 containerd=1.6.20~ds1-1+deb12u3 \
  runc=1.1.5+ds1-1+deb12u1
for package in *.deb; do dpkg -x "$package" tools; done

mkdir -p stub/rootfs
echo '{"entrypoint": ["/stub"], "interface": {"socket": "stub.sock", "types": ["example.nothing/1.0"]}}' >stub/config.json
gcc -static -x c -o stub/rootfs/stub - <<'C'
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>
int main(void) {
  struct sockaddr_un at = {AF_UNIX, "/run/docker/plugins/stub.sock"};
  int listener = socket(AF_UNIX, SOCK_STREAM, 0);
  return bind(listener, (void *)&at, sizeof at) || listen(listener, 8) || pause();
}
C

cat >host.sh <<'HOST'
set -euo pipefail
mount -t tmpfs none /run
export PATH=$PWD/tools/usr/bin:$PWD/tools/usr/sbin:$PATH DOCKER_HOST=unix:///run/d.sock
dockerd --version | grep 'version 20.10.24'
echo '{}' >settings
dockerd --config-file settings --data-root "$PWD/data" --host $DOCKER_HOST --bridge none --iptables=false >log 2>&1 &
until docker info >/dev/null 2>&1; do sleep 0.2; done
docker plugin create stub stub >/dev/null
docker plugin enable stub >/dev/null &
until compgen -G '/run/docker/plugins/*/stub.sock' >/dev/null; do sleep 0.01; done
kill $!
first=$(docker plugin ls --format '{{.Enabled}}')
echo "listening, client gone: enabled=$first"
sleep 2
second=$(docker plugin ls --format '{{.Enabled}}')
echo "two seconds later: enabled=$second"
docker plugin rm -f stub >/dev/null
[[ "$first $second" == 'false true' ]]
HOST
timeout -s KILL 120 unshare --net --mount --pid --kill-child --mount-proc bash host.sh
