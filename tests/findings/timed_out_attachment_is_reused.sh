#!/usr/bin/env bash
# Docker Engine 20.10.24 in a swarm: connecting a container to an attachable network times out. Does
# the second attempt get its address from swarm?
#
# Expected: yes, with a new attachment task.
#
# Observed: no. The engine takes its record of the first attempt for a successful attachment (moby,
# daemon/cluster/networks.go, AttachNetwork), and allocates an address itself. No task has that
# address, so swarm can allocate it again. Output:
#
#   first attempt: attaching to network failed
#   second attempt: an address that no task has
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
docker swarm init --advertise-addr 127.0.0.1 >/dev/null
docker network create --internal base >/dev/null
docker network create -d overlay --attachable --internal --subnet 10.9.0.0/24 web >/dev/null
start() { docker run -d --name "$1" --network "$2" box /bin/busybox sleep 600 >/dev/null; }
availability() { docker node update --availability "$1" "$(docker node ls -q)" >/dev/null; }
has_task() {
  address=$(docker exec "$1" /bin/busybox ip address | grep -o '10\.9\.0\.[0-9]*/24') || exit
  tasks=$(curl -sfG --unix-socket /run/d.sock http://docker/tasks \
    --data-urlencode 'filters={"runtime":["attachment"]}') || exit
  [[ $tasks == *"$address"* ]]
}

# This container also keeps the network on the node.
start control web
has_task control
start app base

# A paused node gets no tasks, like one that has lost its manager.
availability pause
if error=$(docker network connect web app 2>&1); then exit 1; fi
echo "first attempt: $(grep -o 'attaching to network failed' <<<"$error")" | tee output
availability active

docker network connect web app
sleep 5
has_task app || echo 'second attempt: an address that no task has' | tee -a output
docker rm -f control app >/dev/null
HOST
timeout -s KILL 300 unshare --net --mount --pid --kill-child --mount-proc bash host.sh
diff - output <<'OUTPUT'
first attempt: attaching to network failed
second attempt: an address that no task has
OUTPUT
