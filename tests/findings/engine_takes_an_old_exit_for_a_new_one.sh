#!/usr/bin/env bash
# Docker Engine 28.5.2 and containerd 2.1.9: dockerd is killed while it starts a container that has
# `--restart always`. What becomes of that container when dockerd is back?
#
# Expected: it is started once more, and then keeps running with its interface on the bridge.
#
# Observed: containerd has a task that dockerd never recorded. dockerd kills that task to start
# another, and takes its exit for that of the new one. It cleans up, logs "cannot delete running
# task" and restarts the container, which kills the new task and so causes the next false exit.
#
# The cleanup deletes the endpoint before it records the exit. If dockerd is killed in between, live
# restore finds a running container that has an address but no interface. Output:
#
#   live restore false, killed during the start:
#     false exits: 3 or more, restarts: 3 or more
#   live restore true, killed after the start:
#     false exits: 0, restarts: 0
#     running, address 172.17.0.2, interfaces: eth0 lo
#   live restore true, killed during the start:
#     false exits: 3 or more, restarts: 3 or more
#   killed again during a cleanup:
#     running, address 172.17.0.2, interfaces: lo
#   after docker restart:
#     running, address 172.17.0.2, interfaces: eth0 lo
#
# The script uses strace and a wrapper around runc only to time the signals that dockerd gets.
#
# Requires root, Debian 12 and its package registry, including sid. The engine runs in its own
# namespaces and a temporary directory.
set -euo pipefail

work=$(mktemp -d)
clean_up() {
  # A task can outlive `docker rm`, and then its cgroup remains.
  find /sys/fs/cgroup -depth -type d -path "*/${work##*/}*" -delete 2>/dev/null || true
  rm -rf "$work" 2>/dev/null || true
}
trap clean_up EXIT
cd "$work"
# The runc of sid needs a newer libc.
apt-get -qq -o APT::Sandbox::User=root download runc=1.1.5+ds1-1+deb12u1 \
  busybox-static=1:1.35.0-4+deb12u1+b1 strace=6.1-0.1 libunwind8=1.6.2-3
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

# If the file `hold` exists, stops dockerd before it can learn that the next task has started.
mkdir wrapper
cat >wrapper/runc <<'RUNC'
#!/bin/bash
work=${0%/wrapper/runc}
[[ " $* " == *' start '* && -e $work/hold ]] || exec "$work/tools/usr/sbin/runc" "$@"
kill -STOP "$(</run/docker.pid)"
"$work/tools/usr/sbin/runc" "$@" && rm "$work/hold"
RUNC
chmod +x wrapper/runc

cat >host.sh <<'HOST'
set -euo pipefail
mount -t tmpfs none /run
export PATH=$PWD/wrapper:$PWD/tools/usr/bin:$PWD/tools/usr/sbin:$PATH
export DOCKER_HOST=unix:///run/d.sock DOCKER_CONFIG=$PWD/client
dockerd --version | grep -q 'version 28.5.2'
echo '{}' >settings

start_engine() {
  dockerd --config-file settings --data-root "$PWD/data" --host $DOCKER_HOST --storage-driver vfs \
    --cgroup-parent "/${PWD##*/}" --iptables=false --ip6tables=false --userland-proxy=false \
    --live-restore="$live" >log 2>&1 &
  engine=$!
  disown
  until docker info >/dev/null 2>&1; do sleep 0.2; done
}
# Its containerd ends with it. The shims and the containers remain.
await_end() {
  while [[ -e /proc/$engine ]]; do sleep 0.2; done
  while [[ -e /proc/$(</run/docker/containerd/containerd.pid) ]]; do sleep 0.2; done
}
kill_engine() { kill -KILL "$engine" && await_end; }
false_exits() { grep -c 'cleanup: .* cannot delete running task' log || true; }
inspect() { docker inspect --format "$1" app; }
capped() { if (($1 < 3)); then echo "$1"; else echo '3 or more'; fi; }
report() { echo "$1" | tee -a output; }
describe() {
  local address links
  address=$(inspect '{{.NetworkSettings.Networks.bridge.IPAddress}}')
  links=$(awk -F '[ :]+' 'NR > 2 { print $2 }' "/proc/$(inspect '{{.State.Pid}}')/net/dev" | sort)
  report "  $(inspect '{{.State.Status}}'), address $address, interfaces: ${links//$'\n'/ }"
}
# Stops the container and starts it again, and kills dockerd `during` or `after` that start.
scenario() {
  report "live restore $live, killed $1 the start:"
  docker run -d --name app --restart always box /busybox sleep 1000 >/dev/null
  docker stop -t 0 app >/dev/null
  if [[ $1 == during ]]; then
    touch hold
    docker start app >/dev/null 2>&1 &
    while [[ -e hold ]]; do sleep 0.2; done
  else
    docker start app >/dev/null
  fi
  kill_engine
  start_engine
  for _ in {1..30}; do (($(false_exits) >= 3)) || sleep 0.5; done
  restarts=$(inspect '{{.RestartCount}}')
  report "  false exits: $(capped "$(false_exits)"), restarts: $(capped "$restarts")"
}
remove() { docker rm -f app >/dev/null; }

live=false
start_engine
tar -C tools/bin -c busybox | docker import - box >/dev/null
scenario during
remove
kill_engine

live=true
start_engine
scenario after
describe
remove
scenario during

# A cleanup begins two seconds after this warning. Its first unmount follows the endpoint's removal.
warnings() { grep -c 'level=warning msg="failed to delete container from containerd' log; }
seen=$(warnings)
until (($(warnings) > seen)); do sleep 0.1; done
LD_LIBRARY_PATH=$(echo "$PWD"/tools/usr/lib/*-linux-gnu) \
  strace -f -qq -o trace -p "$engine" -e trace=umount2 -e inject=umount2:signal=KILL
await_end
start_engine
sleep 5
report 'killed again during a cleanup:'
describe
report 'after docker restart:'
docker restart -t 0 app >/dev/null
describe
remove
HOST
timeout -s KILL 240 unshare --net --mount --pid --kill-child --mount-proc bash host.sh
diff - output <<'OUTPUT'
live restore false, killed during the start:
  false exits: 3 or more, restarts: 3 or more
live restore true, killed after the start:
  false exits: 0, restarts: 0
  running, address 172.17.0.2, interfaces: eth0 lo
live restore true, killed during the start:
  false exits: 3 or more, restarts: 3 or more
killed again during a cleanup:
  running, address 172.17.0.2, interfaces: lo
after docker restart:
  running, address 172.17.0.2, interfaces: eth0 lo
OUTPUT
