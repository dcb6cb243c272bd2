#!/usr/bin/env bash
# Docker Engine 20.10.24: can the engine create a bridge network after `nft flush ruleset`?
#
# Expected: yes. It recreates the iptables chains that it needs.
#
# Observed: no. It creates its chains only when it starts, and `docker network create` fails with
# "No chain/target/match by that name".
#
# Requires root, iptables, nftables, Debian 12 and its package registry. The engine runs in its own
# namespaces and a temporary directory.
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
export PATH=$PWD/tools/usr/bin:$PWD/tools/usr/sbin:$PATH DOCKER_HOST=unix:///run/d.sock
dockerd --version | grep 'version 20.10.24'
echo '{}' >settings
dockerd --config-file settings --data-root "$PWD/data" --host "$DOCKER_HOST" --storage-driver vfs \
  --bridge none >log 2>&1 &
until docker info >/dev/null 2>&1; do sleep 0.5; done

docker network create --subnet 192.0.2.0/24 before >/dev/null
nft flush ruleset
if docker network create --subnet 198.51.100.0/24 after 2>error; then exit 1; fi
grep 'No chain/target/match by that name' error
HOST
timeout -s KILL 240 unshare --net --mount --pid --kill-child --mount-proc bash host.sh
