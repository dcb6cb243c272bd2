#!/usr/bin/env bash
# Docker Engine 20.10.24, `network/files/local-kv.db`: does libnetwork store every endpoint there?
#
# Expected: yes. Docker needs them to clean up after a crash, whatever the scope of their network.
#
# Observed: it stores only those of local networks. A swarm's ingress sandbox has two endpoints, and
# the API reports both. The database has the sandbox and its endpoint on docker_gwbridge, but no key
# below `endpoint/` for the one on the swarm network:
#
#     docker_gwbridge: stored
#     ingress: not stored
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
export PATH=$PWD/tools/usr/bin:$PWD/tools/usr/sbin:$PATH DOCKER_HOST=unix:///run/d.sock
dockerd --version | grep 'version 20.10.24'
echo '{}' >settings
dockerd --config-file settings --data-root "$PWD/data" --host $DOCKER_HOST --bridge none --iptables=false >log 2>&1 &
until docker swarm init --advertise-addr 127.0.0.1 >/dev/null 2>&1; do sleep 0.5; done

endpoint() { docker network inspect -f '{{(index .Containers "ingress-sbox").EndpointID}}' "$1" 2>/dev/null | grep -Ex '[0-9a-f]{64}'; }
database=data/network/files/local-kv.db
for network in docker_gwbridge ingress; do
  until id=$(endpoint $network); do sleep 0.5; done
  sleep 2
  if grep -qE "v1.0/endpoint/[0-9a-z]+/$id" $database; then echo "$network: stored"; else echo "$network: not stored"; fi
done | tee seen
grep -q '"Cid":"ingress-sbox"' $database
[[ $(<seen) == $'docker_gwbridge: stored\ningress: not stored' ]]
HOST
timeout -s KILL 120 unshare --net --mount --pid --fork --kill-child --mount-proc bash host.sh
