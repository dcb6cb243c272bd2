#!/usr/bin/env bash
# Docker Engine 20.10.24 in a swarm: a task is replaced while its node is cut off. Does the old task
# stop as soon as the partition heals?
#
# Expected: yes, within a heartbeat of five seconds.
#
# Observed: no. The node has to reconnect first, and then grants the task its whole grace period,
# ten seconds by default. Until then, two tasks run in the same slot. Output:
#
#   5 s after the partition: app.1 on the manager, app.1 on the worker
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

cat >host.sh <<'HOST'
set -euo pipefail
mount -t tmpfs none /run
ip link set lo up
export PATH=$PWD/tools/usr/bin:$PWD/tools/usr/sbin:$PATH DOCKER_HOST=unix:///run/d.sock
eventually() { for _ in {1..120}; do "$@" >/dev/null 2>&1 && return; sleep 1; done; return 1; }
dockerd --version | grep 'version 20.10.24'
echo '{}' >settings
dockerd --config-file settings --data-root "$PWD/data" --host "$DOCKER_HOST" --storage-driver vfs \
  --bridge none --iptables=false >log 2>&1 &
eventually docker version
tar -C tools -c bin/busybox | docker import - box >/dev/null

ip netns add worker
ip link add wire type veth peer name wire netns worker
ip address add 192.0.2.1/24 dev wire
ip link set wire up
ip -n worker address add 192.0.2.2/24 dev wire
ip -n worker link set wire up
ip -n worker link set lo up
nsenter --net=/run/netns/worker dockerd --config-file settings --data-root "$PWD/worker" \
  --exec-root /run/worker --pidfile /run/worker.pid --host unix:///run/worker.sock \
  --storage-driver vfs --bridge none --iptables=false >worker.log 2>&1 &
worker() { docker -H unix:///run/worker.sock "$@"; }
eventually worker version
tar -C tools -c bin/busybox | worker import - box >/dev/null
slot() { "$1" ps --format '{{.Names}}' | grep -o '^app\.[0-9]*'; }
has_stopped() { ! slot worker; }

docker swarm init --advertise-addr 192.0.2.1 --availability pause >/dev/null
manager=$(docker node ls -q)
worker swarm join --token "$(docker swarm join-token -q worker)" 192.0.2.1 >/dev/null
docker service create -d --no-resolve-image --name app box /bin/busybox sleep 600 >/dev/null
eventually slot worker
docker node update --availability active "$manager" >/dev/null

ip route add blackhole 192.0.2.2
eventually slot docker
ip route del blackhole 192.0.2.2
SECONDS=0
sleep 5
echo "5 s after the partition: $(slot docker) on the manager, $(slot worker) on the worker" | tee output
eventually has_stopped
echo "the old task stopped after $SECONDS s"
docker swarm leave --force >/dev/null
HOST
timeout -s KILL 300 unshare --net --mount --pid --kill-child --mount-proc bash host.sh
diff - output <<'OUTPUT'
5 s after the partition: app.1 on the manager, app.1 on the worker
OUTPUT
