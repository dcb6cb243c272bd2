#!/usr/bin/env bash
# Docker Engine 20.10.24, `GET /tasks`: does it list everything that holds an address in a swarm?
#
# Expected: yes. Swarm represents a standalone container on an attachable network as a task.
#
# Observed: without a filter, that task is missing from the list. It appears, with its address, only
# with the filter `runtime=attachment`.
#
# Requires root, Debian 12 and its package registry.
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
eventually() { for _ in {1..600}; do "$@" >/dev/null 2>&1 && return; sleep 0.2; done; return 1; }
dockerd --version | grep 'version 20.10.24'
echo '{}' >settings
dockerd --config-file settings --data-root "$PWD/data" --host "$DOCKER_HOST" --bridge none \
  --iptables=false >log 2>&1 &
eventually docker version
tar -C tools -c bin/busybox | docker import - box >/dev/null

ip link add wire type veth peer name other
ip address add 192.0.2.1/24 dev wire
ip link set other up
ip link set wire up
docker swarm init --advertise-addr 192.0.2.1 >/dev/null
docker network create -d overlay --attachable --internal --subnet 10.9.0.0/24 web >/dev/null
docker run -d --name app --network web --ip 10.9.0.50 box /bin/busybox sleep 3600 >/dev/null
tasks() { curl -sfG --unix-socket /run/d.sock "$@" http://docker/tasks; }
all=$(tasks)
attachments=$(tasks --data-urlencode 'filters={"runtime":["attachment"]}' | grep -o '10.9.0.50/24')
docker rm -f app >/dev/null
echo "without a filter: $all; with runtime=attachment: $attachments"
[[ $all == '[]' && $attachments == 10.9.0.50/24 ]]
HOST
unshare --net --mount --pid --fork --mount-proc bash host.sh
