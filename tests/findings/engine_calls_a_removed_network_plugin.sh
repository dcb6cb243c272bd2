#!/usr/bin/env bash
# Docker Engine 20.10.24: does the engine forget a network driver when its plugin is removed?
#
# Expected: after `docker plugin rm`, nothing refers to the driver any more.
#
# Observed: the driver stays registered until dockerd restarts. When the engine later joins a swarm,
# it announces the node to the missing socket, with retries. Output:
#
#   plugins installed: 0
#   the engine calls NetworkDriver.DiscoverNew on the removed plugin
#
# Requires root, gcc, iproute2, Debian 12 and its package registry. The engine runs in its own
# namespaces and a temporary directory.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work" 2>/dev/null || true' EXIT
cd "$work"
apt-get -qq download docker.io=20.10.24+dfsg1-1+deb12u1+b6 containerd=1.6.20~ds1-1+deb12u3 \
  runc=1.1.5+ds1-1+deb12u1
for package in *.deb; do dpkg -x "$package" tools; done

mkdir -p stub/rootfs
echo '{"entrypoint": ["/stub"], "interface": {"socket": "s.sock", "types": ["docker.networkdriver/1.0"]}}' >stub/config.json
gcc -static -x c -o stub/rootfs/stub - <<'C'
#include <stdio.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>
int main(void) {
  struct sockaddr_un at = {AF_UNIX, "/run/docker/plugins/s.sock"};
  int listener = socket(AF_UNIX, SOCK_STREAM, 0);
  if (bind(listener, (void *)&at, sizeof at) || listen(listener, 8)) return 1;
  for (char request[4096];;) {
    int client = accept(listener, 0, 0);
    if (read(client, request, sizeof request) > 0) dprintf(client, "HTTP/1.0 200 OK\r\n\r\n{\"Scope\": \"global\"}");
    close(client);
  }
}
C

cat >host.sh <<'HOST'
set -euo pipefail
mount -t tmpfs none /run
ip link set lo up
export PATH=$PWD/tools/usr/bin:$PWD/tools/usr/sbin:$PATH DOCKER_HOST=unix:///run/d.sock
dockerd --version | grep 'version 20.10.24'
echo '{}' >settings
dockerd --config-file settings --data-root "$PWD/data" --host $DOCKER_HOST --bridge none --iptables=false >log 2>&1 &
until docker info >/dev/null 2>&1; do sleep 0.2; done
docker plugin create stub stub >/dev/null
docker plugin enable stub >/dev/null
docker plugin rm -f stub >/dev/null
echo "plugins installed: $(docker plugin ls -q | wc -l)"
docker swarm init --advertise-addr 127.0.0.1 >/dev/null &
until grep -q 'Unable to connect to plugin.*NetworkDriver.DiscoverNew' log; do sleep 0.2; done
echo 'the engine calls NetworkDriver.DiscoverNew on the removed plugin'
HOST
timeout -s KILL 120 unshare --net --mount --pid --kill-child --mount-proc bash host.sh
