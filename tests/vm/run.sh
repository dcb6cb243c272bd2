#!/usr/bin/env bash
# Tests the plugin on stock Debian VMs with their own kernel, systemd and AppArmor, starting from
# only the binary. Two VMs use this machine's architecture, and the third uses the other (amd64 or
# arm64).
# usage: run.sh [STAGE...]
# Stages need running VMs: readme, single_engines, firewall, restarts, swarm, both_kinds.
# BUNDLES=DIR uses prebuilt bundles from `make plugin ARCH=...` in DIR/amd64 and DIR/arm64. The VMs
# remain available for inspection (vm.sh on 1 weave status) until `vm.sh clean`.
set -euo pipefail

HERE=$(cd "$(dirname "$0")" && pwd)
REPO=$(cd "$HERE/../.." && pwd)
. "$REPO/tests/lab/lib/readme.sh"
. "$REPO/tests/lab/lib/crashes.sh"
export STATE=${STATE:-$REPO/target/vm}
BUNDLES=${BUNDLES:-$STATE/bundles}
PLUGIN=weaveworks/net-plugin:latest
# Emulated machines are ten times slower than real ones.
SECONDS_TO_WAIT=400
trap 'echo "not ok: line $LINENO: $BASH_COMMAND" >&2' ERR
set -o errtrace

vm() { "$HERE/vm.sh" "$@"; }
on() { vm on "$@" </dev/null; } # N CMD...
fail() { echo "not ok: $*" >&2; exit 1; }
done_with() { printf 'ok %5d s  %s\n' $SECONDS "$*"; }

eventually() { # CMD...: repeated until it succeeds
  local deadline=$((SECONDS + SECONDS_TO_WAIT))
  until "$@" >"$STATE/last" 2>&1; do
    ! grep -A 1 'panicked at' "$STATE/last" >&2 || fail "crash: $*"
    ((SECONDS < deadline)) || { cat "$STATE/last" >&2; fail "timed out after $SECONDS_TO_WAIT s: $*"; }
    sleep 2
  done
}

# Fails if the plugin has crashed on one of the machines. The journal includes earlier boots.
check_journals() { # N...
  local number crashes
  for number in "$@"; do
    on "$number" journalctl --unit docker --output cat >"$STATE/journal"
    grep -q 'plugin=' "$STATE/journal" || fail "the journal of vm$number lacks the plugin's output"
    crashes=$(crashes_in_log <"$STATE/journal")
    [[ -z $crashes ]] || fail "crash on vm$number: $crashes"
  done
}

prepare() {
  local arch
  mkdir -p "$BUNDLES"
  if ! { command -v mmdebstrap && command -v arch-test && command -v qemu-system-x86_64 && command -v qemu-system-aarch64; } >/dev/null; then
    apt-get -qq update
    apt-get -qq install -y --no-install-recommends mmdebstrap arch-test qemu-user-static binfmt-support \
      qemu-system-x86 qemu-system-arm ipxe-qemu seabios openssh-client </dev/null
  fi

  # Without systemd, nothing has registered the emulator that builds the other architecture's image.
  arch-test arm64 >/dev/null || update-binfmts --enable qemu-aarch64
  arch-test amd64 >/dev/null || update-binfmts --enable qemu-x86_64

  for arch in amd64 arm64; do
    [[ -s $STATE/base-$arch.img ]] || vm image $arch
    [[ ! -d $BUNDLES/$arch ]] || continue
    make -C "$REPO" deps plugin ARCH=$arch
    cp -r "$REPO/plugin" "$BUNDLES/$arch"
  done
}

# Builds an image with a server, a client and name lookup tools from the VM's own files, and tags it
# with the names that README.md uses.
make_image() { # N
  # shellcheck disable=SC2016
  on "$1" 'set -e; mkdir -p image/bin image/etc image/srv; cp "$(command -v busybox)" image/bin/
    for name in sh ping httpd sleep; do ln -sf busybox image/bin/$name; done
    for program in curl getent; do
      cp "$(command -v $program)" image/bin/
      ldd "$(command -v $program)" | grep -o "/[^ ]*" | while read -r library; do install -D "$library" "image$library"; done
    done
    printf "%s\n" "#!/bin/sh" "for url; do :; done" "exec curl -s -m 9 \"\$url\"" >image/bin/wget; chmod +x image/bin/wget
    echo "hosts: files dns" >image/etc/nsswitch.conf; echo hello >image/srv/index.html
    tar -C image -c . | docker import -c "CMD [\"httpd\", \"-f\", \"-h\", \"/srv\"]" - lab >/dev/null
    docker tag lab nginx:alpine; docker tag lab alpine'
}

launch() { # N [K=V...]
  local arch
  arch=$(on "$1" dpkg --print-architecture)
  vm launch "$1" "$BUNDLES/$arch/rootfs/weave" "${@:2}"
}

start() { # N...
  vm up "$@"
  for number in "$@"; do make_image "$number"; done
}

reaches() { on "$1" docker exec "$2" ping -c 1 -W 2 "$3"; } # N CONTAINER ADDRESS
fetches() { [[ $(on "$1" docker exec "$2" curl -s -m 5 "$3") == hello ]]; } # N CONTAINER URL
transport() { # N M TRANSPORT: machine N uses this transport to machine M
  on "$1" "curl -s 127.0.0.1:6782/report | jq -r '.transports[] | select(.nickname == \"vm$2\").transport'" | grep -x "$3"
}

# ---- the commands in docs/guides/install.md ------------------------------------------------------

typed() { on "$@"; }

readme() {
  local number
  for number in 1 2; do
    vm put $number "$BUNDLES/$(on $number dpkg --print-architecture)/rootfs/weave" /root/weave-amd64
    on $number "sed -i 's/vm\([12]\)$/& host\1/' /etc/hosts"
  done
  document=$REPO/docs/guides/install.md readme_follow 'Install from a binary'
  [[ $(document=$REPO/docs/guides/install.md readme_follow 'Launch Weave Net') == hello ]] || fail 'expected hello from the last command'
  done_with 'the commands of docs/guides/install.md work'
  for number in 1 2; do on $number 'docker ps -aq | xargs -r docker rm -f; weave reset --yes --force'; done
}

# ---- standalone hosts with a password ------------------------------------------------------------

single_engines() {
  local number
  for number in 1 2; do
    launch $number "WEAVE_PEERS=vm$((3 - number))" WEAVE_PASSWORD=correct-horse
    on $number "docker network create -d $PLUGIN --subnet 10.5.0.0/16 --ip-range 10.5.$number.0/24 web &&
      docker run -d --name c$number --restart always --network web --ip 10.5.$number.10 lab"
  done
  eventually reaches 1 c1 10.5.2.10
  eventually fetches 2 c2 http://10.5.1.10
  transport 1 2 tunnel
  done_with 'containers on two machines communicate with encryption'
}

firewall() {
  # Flush the ruleset, as `systemctl restart nftables` does.
  on 1 nft flush ruleset
  eventually on 1 'nft list tables | grep weave-ports'
  eventually reaches 1 c1 10.5.2.10
  done_with 'the rules are back after a flush of the firewall'
}

restarts() {
  vm reboot 2
  eventually reaches 1 c1 10.5.2.10
  done_with 'a container is back after a reboot'
  # A power cut loses the end of the journal.
  check_journals 1
  vm cut 1
  vm up 1
  eventually reaches 2 c2 10.5.1.10
  eventually fetches 1 c1 http://10.5.2.10
  done_with 'a container is back after a power cut'
}

# ---- a mixed-architecture swarm ------------------------------------------------------------------

swarm() {
  local number token
  for number in 1 2; do
    on $number "docker rm -f c$number && docker network rm web"
  done
  start 3
  launch 3 WEAVE_PEERS=vm1 WEAVE_PUBLISH_PORTS=8081
  # Emulated machines miss the default heartbeat of 5 s when they are busy.
  on 1 docker swarm init --advertise-addr 192.168.88.1 --dispatcher-heartbeat 30s
  token=$(on 1 docker swarm join-token -q worker)
  for number in 2 3; do join_swarm $number "$token"; done
  for number in 1 2; do eventually on $number weave launch --unset password --force; done
  eventually on 1 "docker network create -d $PLUGIN --attachable open && docker network create -d $PLUGIN --attachable -o encrypted secret"
  on 1 docker service create -d --network open --name shop --mode global -p 8080:80 --no-resolve-image lab
  eventually eval '[[ $(on 1 docker service ps -q -f desired-state=running shop | wc -l) == 3 ]]'
  for number in 1 2 3; do
    eventually on $number "docker rm -f probe; docker run -d --name probe --network open lab && docker exec probe curl -sf -m 5 http://shop"
  done
  done_with 'a service is reached by its name from three machines'
  for number in 1 2 3; do eventually eval "[[ \$(curl_port $number) == hello ]]"; done
  done_with 'a published port answers on all machines'

  on 1 docker service create -d --network open --name labelled --constraint node.hostname==vm1 \
    --container-label works.weave.publish=8081:80 --no-resolve-image lab
  for number in 1 3; do eventually eval "[[ \$(curl_port $number 8081) == hello ]]"; done
  [[ $(curl_port 2 8081) != hello ]] || fail 'vm2 has opened a port that it does not list'
  done_with "a label's port answers beside the routing mesh, where it is listed"

  on 1 docker service create -d --name late -p 8081:80 --no-resolve-image lab
  eventually eval "curl_port 3 8081; on 3 weave status | grep -q 'clients of port 8081/tcp'"
  on 1 docker service rm late labelled
  done_with 'the status reports a port that the routing mesh has taken'
}

# Docker stops waiting after 20 s, which an emulated machine can exceed, and continues in the background.
join_swarm() { # N TOKEN
  local output
  if ! output=$(on "$1" "docker swarm join --token $2 192.168.88.1:2377" 2>&1); then
    [[ $output == *'will continue in the background'* ]] || fail "vm$1 cannot join the swarm: $output"
  fi
  eventually on "$1" "docker info -f '{{.Swarm.LocalNodeState}}' | grep -x active"
}

curl_port() { on "$1" curl -s -m 5 "http://192.168.88.$1:${2:-8080}"; }

both_kinds() {
  local network number
  for network in open secret; do
    # Docker gives an attachment to a swarm network only 20 s.
    for number in 1 3; do
      eventually on $number "docker rm -f of_$network; docker run -d --name of_$network --network $network lab"
    done
    eventually fetches 1 of_$network "http://$(on 3 "docker inspect -f '{{.NetworkSettings.Networks.$network.IPAddress}}' of_$network")"
    eventually fetches 3 of_$network "http://$(on 1 "docker inspect -f '{{.NetworkSettings.Networks.$network.IPAddress}}' of_$network")"
  done
  transport 1 3 vxlan
  done_with "$(on 1 uname -m) and $(on 3 uname -m) communicate with and without encryption"
}

if [[ $# != 0 ]]; then
  for stage in "$@"; do "$stage"; done
  check_journals 1 2
  exit
fi
prepare
vm clean
start 1 2
readme
single_engines
firewall
restarts
swarm
both_kinds
check_journals 1 2 3
vm down
