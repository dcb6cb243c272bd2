#!/usr/bin/env bash
# Follows the README on this machine's own Docker Engine, which differs from every lab host: install,
# launch, the quick start, a published port, reset and uninstall. Then checks that nothing is left.
#
# The machine plays both hosts, and local stand-ins replace the images. The test is skipped unless
# the engine is running and nothing that the README would create exists already.
export LAB=own-engine
. "$(dirname "$0")/lab/lib/hosts.sh"
. "$LIB/readme.sh"

# The README means the local engine, whatever this shell is set up for.
unset "${!DOCKER_@}" "${!WEAVE_@}" "${!IPALLOC_@}" MAKEFLAGS MAKELEVEL
export DOCKER_HOST=unix:///run/docker.sock PATH=/usr/local/bin:$PATH
BASE=weave-readme-base
images=("$BASE" weave-readme-alpine weave-readme-nginx)
containers=(shop client intruder weave-readme-published weave-stand-in)

skip() {
  printf '%-16s  %s\n' SKIPPED "README on the machine's own engine: $*" | tee -a "${PARTS:-/dev/null}"
  exit 0
}

# Prints the files, objects and rules that an installation of Weave Net has.
traces() {
  local path
  for path in /var/lib/weave /run/{weave,weave-proxy,netns/weave,docker/plugins/weave*} /usr/{,local/}bin/weave \
    /usr/local/share/man/man1/weave*.1 /etc/systemd/system/weave.service; do
    [[ ! -e $path ]] || echo "$path"
  done
  { docker plugin ls; docker network ls; ip -br link; nft list tables; } | grep -E 'weave|net-plugin' || true
  ss -Hlntu | grep -E ':678[234] ' || true
}

docker_state() {
  docker plugin ls -q
  docker network ls -q | sort
  docker image ls -aq | sort
  docker ps -aq | sort
}

typed() { # N COMMAND
  local command=${2/launch host[12]/launch 127.0.0.1}
  command=${command/ nginx:alpine/ weave-readme-nginx}
  command=${command/ alpine / weave-readme-alpine }
  (cd "$REPO" && BINARY=$WORK/weave timeout 900 bash -c "$command") || record_abort $? "host$1" "$command"
}
# shellcheck disable=SC2034 # readme.sh reads it.
readme_only_host=1

# Docker creates docker_gwbridge for the first container on a plugin's network, and keeps it.
remove_fixtures() {
  docker rm -f "${containers[@]}" >/dev/null 2>&1 || true
  docker rmi "${images[@]}" >/dev/null 2>&1 || true
  [[ -n $had_gwbridge ]] || docker network rm docker_gwbridge >/dev/null 2>&1 || true
}

clean_up_after_failure() {
  "$WORK/weave" logs -n 50 || true
  docker rm -f "${containers[@]}" >/dev/null 2>&1 || true
  "$WORK/weave" reset --yes --force || true
  make -s -C "$REPO" uninstall || true
  remove_fixtures
}

# As in docs/guides/publish.md, but with a free port that other machines cannot reach.
publish_a_port() {
  local port
  port=$(python3 -c 'import socket; print(socket.create_server(("", 0)).getsockname()[1])')
  typed 1 "docker run -d --name weave-readme-published --network weave --label works.weave.publish=127.0.0.1:$port:80 nginx:alpine"
  wait_for 20 curl -sf --noproxy '*' --max-time 5 "http://127.0.0.1:$port/"
  docker rm -f weave-readme-published >/dev/null
}

exec 9>/run/lock/weave-own-engine
flock 9

[[ $EUID == 0 ]] || skip 'it needs root'
swarm=$(timeout 60 docker info -f '{{.Swarm.LocalNodeState}}' 2>/dev/null) || skip 'no engine is running'
[[ -n $swarm ]] || skip 'no engine is running'
[[ $swarm == inactive ]] || skip 'the engine is in a swarm'
[[ -d /run/docker/plugins ]] || skip 'the engine runs outside this container'
[[ -z $(traces) ]] || skip "this machine has Weave Net: $(traces | head -n 1)"
for name in "${containers[@]}"; do
  ! docker container inspect "$name" >/dev/null 2>&1 || skip "a container is named $name"
done
for name in "${images[@]}"; do
  ! docker image inspect "$name" >/dev/null 2>&1 || skip "an image is named $name"
done

before=$(docker_state)
had_gwbridge=$(docker network ls -q -f 'name=^docker_gwbridge$')
cp "$BUNDLE/rootfs/weave" "$WORK/weave"
trap '(($? == 0)) || clean_up_after_failure; rm -rf "$WORK"' EXIT
trap 'exit 130' INT TERM

"$LIB/../host/image.sh" "$WORK/image.tar"
tar -xOf "$WORK/image.tar" layer.tar | docker import - $BASE >/dev/null
stand_in_images weave-readme-alpine weave-readme-nginx docker

readme_follow Install
follow_quick_start
publish_a_port

# The reset deletes the log, but the descriptor keeps it readable to its last line.
exec {log}</run/weave/log
readme_follow Uninstall
crashes_in_log <&"$log" >>"$CRASHES"
assert_no_crashes

remove_fixtures
assert_empty traces
assert_eq "$(docker_state)" "$before" "Docker's plugins, networks, images and containers"
