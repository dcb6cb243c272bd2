#!/usr/bin/env bash
# Docker Engine 28.5.2 with live restore: what is the health of a healthy container after dockerd has
# restarted?
#
# Expected: still healthy. The process has not been touched, and no check has failed.
#
# Observed: `starting`, until the next check a whole interval later. A proxy that routes only to healthy
# containers drops it for that time. Engine 20.10.24 keeps the status. Output:
#
#   before: healthy
#   after: starting, same process
#   later: healthy
#
# Requires root, Debian 12 and its package registry, including sid. The engine runs in its own
# namespaces and a temporary directory.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "${work:?}" 2>/dev/null || true' EXIT
cd "$work"
# The runc of sid needs a newer libc.
apt-get -qq -o APT::Sandbox::User=root download runc=1.1.5+ds1-1+deb12u1 \
  busybox-static=1:1.35.0-4+deb12u1+b1
# shellcheck disable=SC2016 # apt expands it.
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' | grep '/debian/\?$')
keyring=/usr/share/keyrings/debian-archive-keyring.gpg
echo "deb [signed-by=$keyring] ${mirror%%$'\n'*} sid main" >sid.list
mkdir -p apt/lists/partial
sid=(
  -qq -o Dir::State="$work/apt" -o Dir::State::status=/dev/null -o Dir::Cache="$work/apt"
  -o Dir::Etc::sourcelist="$work/sid.list" -o Dir::Etc::sourceparts=/dev/null
  -o Dir::Etc::preferencesparts=/dev/null -o Acquire::Languages=none -o APT::Sandbox::User=root
)
apt-get "${sid[@]}" update
apt-get "${sid[@]}" download {docker.io,docker-cli}=28.5.2+dfsg4-5 containerd=2.1.9+ds1-5
for package in *.deb; do dpkg -x "$package" tools; done

cat >host.sh <<'HOST'
set -euo pipefail
mount -t tmpfs none /run
export PATH=$PWD/tools/usr/bin:$PWD/tools/usr/sbin:$PATH DOCKER_HOST=unix:///run/d.sock
dockerd --version | grep 'version 28.5.2'
echo '{}' >settings

start_engine() {
  dockerd --config-file settings --data-root "$PWD/data" --host "$DOCKER_HOST" --storage-driver vfs \
    --bridge none --iptables=false --live-restore >log 2>&1 &
  engine=$!
  until docker info >/dev/null 2>&1; do sleep 0.5; done
}
state() { docker inspect -f "{{.State.$1}}" app; }
until_healthy() { until [[ $(state Health.Status) == healthy ]]; do sleep 0.5; done; }

start_engine
ln -s busybox tools/bin/sh
tar -C tools -c bin/busybox bin/sh | docker import - box >/dev/null
docker run -d --name app --network none --health-cmd 'exit 0' --health-interval 20s box \
  /bin/busybox sleep 600 >/dev/null
until_healthy
pid=$(state Pid)
echo "before: $(state Health.Status)" | tee output

kill $engine
wait $engine
start_engine
[[ $(state Pid) == "$pid" ]]
echo "after: $(state Health.Status), same process" | tee -a output

until_healthy
echo "later: $(state Health.Status)" | tee -a output
docker rm -f app >/dev/null
HOST
timeout -s KILL 240 unshare --net --mount --pid --kill-child --mount-proc bash host.sh
diff - output <<'OUTPUT'
before: healthy
after: starting, same process
later: healthy
OUTPUT
