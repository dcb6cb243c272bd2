#!/usr/bin/env bash
# Docker Engine 20.10.24: what does it say of a managed plugin whose `enable` was given up by the client?
#
# Guess: a plugin that is listed as disabled does not run, and stays disabled until somebody asks again.
#
# Seen: the plugin's program runs and listens while `GET /plugins` says `"Enabled": false`, for about half a second, however
# fast the program is. The engine goes on without its client, and then lists the plugin as enabled. The list has no state
# between the two; only the directory /run/docker/plugins/ID shows that a start is under way. Output:
#   listening, client gone: enabled=false
#   two seconds later: enabled=true
#
# Needs root, gcc, Debian 12 and its package registry. The engine has namespaces of its own and a temporary folder.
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
