#!/usr/bin/env bash
# Docker Engine 20.10.24: what is the health of a healthy container after `docker pause` and `unpause`?
#
# Expected: a pause suspends the checks and keeps the last result.
#
# Observed: `unhealthy` with a failing streak of 0, until the next check completes. No check has failed,
# and no `health_status` event reports the change, so a client that follows events and one that
# inspects the container disagree.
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

# The first check passes. Later ones never complete, so they cannot change the result.
check='test ! -e /checked || /bin/busybox sleep 3600; : >/checked'
mkdir -p shell/bin
ln -s busybox shell/bin/sh
tar -c -C tools bin/busybox -C ../shell bin/sh | docker import - shell >/dev/null
docker run -d --name app --network none --health-cmd "$check" --health-interval 1s \
  --health-timeout 1h shell /bin/busybox sleep 3600 >/dev/null
health() { docker inspect -f '{{.State.Health.Status}} {{.State.Health.FailingStreak}}' app; }
is_healthy() { [[ $(health) == 'healthy 0' ]]; }
eventually is_healthy
docker pause app >/dev/null
docker unpause app >/dev/null
after=$(health)
events=$(docker events --since 0 --until "$(($(date +%s) + 2))" --format '{{.Action}}' | grep health_status)
docker rm -f app >/dev/null
echo "after the pause: $after; events: $events"
[[ $after == 'unhealthy 0' && $events == 'health_status: healthy' ]]
HOST
unshare --net --mount --pid --fork --mount-proc bash host.sh
