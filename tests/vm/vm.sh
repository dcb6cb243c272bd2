#!/usr/bin/env bash
# Manages virtual machines with a distribution's own kernel, systemd and AppArmor. Machine N has the
# address 192.168.88.N on an isolated network. Machines 1 and 2 use this machine's architecture, and
# machine 3 uses the other (arm64 or amd64).
set -euo pipefail

usage() {
  cat <<'TEXT'
usage: vm.sh COMMAND...         STATE=directory of disks (default: target/vm)
                                ACCEL=kvm uses hardware virtualisation
  image [ARCH]                  build the base image for this architecture: Debian 13 and docker.io
  up N...                       start these machines and wait for SSH
  launch N PROGRAM [K=V...]     install the binary on machine N and run weave launch
  on N CMD...                   run a command line on machine N, as root
  put N FILE... DIRECTORY       copy files to machine N
  reboot N                      systemctl reboot, and wait until it is back
  cut N                         cut its power; up brings it back
  log N                         its serial console
  down                          power off all machines and keep their disks
  clean                         power off all machines and remove their disks
TEXT
}

HERE=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
REPO=$(cd "$HERE/../.." && pwd)
STATE=${STATE:-$REPO/target/vm}
UNDERLAY=192.168.88
WIRE=230.88.88.88:8888
OWN=$(dpkg --print-architecture)
BOOT_SECONDS=900
PACKAGES=(systemd-sysv dbus udev kmod openssh-server ca-certificates apparmor
  docker.io docker-cli busybox-static iproute2 iputils-ping iptables nftables firewalld ufw conntrack tcpdump jq curl python3)

fail() { echo "vm: $*" >&2; exit 1; }

arch_of() { # N
  if (($1 < 3)); then echo "$OWN"; elif [[ $OWN == amd64 ]]; then echo arm64; else echo amd64; fi
}

machines() { find "$STATE" -maxdepth 1 -name 'vm?.img' -printf '%f\n' | tr -dc '0-9\n' | sort -n; }

# The PID file may be stale, and the PID may have been reused.
running() { [[ -s $STATE/vm$1.pid ]] && grep -qs "$STATE/vm$1.img" "/proc/$(<"$STATE/vm$1.pid")/cmdline"; }

# Share one SSH connection, since each handshake takes seconds under emulation.
ssh_options() { # N
  echo "-i $STATE/key -o Port=$((2200 + $1)) -o ControlMaster=auto -o ControlPath=$STATE/vm$1.ssh" \
    "-o ControlPersist=yes -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null" \
    "-o LogLevel=ERROR -o ConnectTimeout=30 -o ServerAliveInterval=30"
}

on() { # N CMD...
  # shellcheck disable=SC2029,SC2046
  ssh $(ssh_options "$1") root@127.0.0.1 "${@:2}"
}

put() { # N FILE... DIRECTORY
  # shellcheck disable=SC2046
  scp -q -r $(ssh_options "$1") "${@:2:$#-2}" "root@127.0.0.1:${*: -1}"
}

hang_up() { # N
  ssh -o "ControlPath=$STATE/vm$1.ssh" -O exit root@127.0.0.1 2>/dev/null || true
  rm -f "$STATE/vm$1.ssh"
}

wait_for() { # N: waits for SSH
  local deadline=$((SECONDS + BOOT_SECONDS))
  until on "$1" true </dev/null 2>/dev/null; do
    running "$1" || fail "machine $1 exited: $(tail -n 3 "$STATE/vm$1.log")"
    ((SECONDS < deadline)) || fail "machine $1 is not responding after $BOOT_SECONDS s: vm.sh log $1"
    sleep 2
  done
}

# A lab host that has started meanwhile keeps a copy of the mount, and then `umount` writes nothing.
unmount() { sync -f "$1"; umount "$1"; } # DIRECTORY

image() { # [ARCH]
  local arch=${1:-$OWN} mirror
  local root=$STATE/root-$arch
  command -v mmdebstrap >/dev/null || fail "mmdebstrap is missing: run.sh installs what is needed"
  mkdir -p "$root"
  [[ -s $STATE/key ]] || ssh-keygen -q -t ed25519 -N '' -f "$STATE/key"
  rm -f "$STATE/base-$arch.new"
  truncate -s 8G "$STATE/base-$arch.new"
  mkfs.ext4 -q "$STATE/base-$arch.new"
  mount -o loop "$STATE/base-$arch.new" "$root"
  # shellcheck disable=SC2064
  trap "umount '$root'" EXIT
  mirror=$("$REPO/tests/lab/host/mirror.sh")
  # The packages' scripts run under QEMU, whose default cipher for return addresses is slow.
  [[ $arch != arm64 ]] || export QEMU_CPU=max,pauth-impdef=on
  (IFS=,; mmdebstrap --variant=important --architectures="$arch" --include="linux-image-$arch,${PACKAGES[*]}" \
    --customize-hook='chroot "$1" systemctl -q enable systemd-networkd' \
    --customize-hook='chroot "$1" systemctl -q disable firewalld ufw apt-daily.timer apt-daily-upgrade.timer' \
    trixie "$root" ${mirror:+"$mirror"})
  install -D -m 600 "$STATE/key.pub" "$root/root/.ssh/authorized_keys"
  echo '/dev/vda / ext4 defaults 0 1' >"$root/etc/fstab"
  printf '[Match]\nMACAddress=%s\n\n[Network]\nDHCP=yes\n' "$(echo 52:54:00:aa:00:0{1..4})" \
    >"$root/etc/systemd/network/10-ssh.network"
  cp "$root"/boot/vmlinuz-* "$STATE/vmlinuz-$arch"
  cp "$root"/boot/initrd.img-* "$STATE/initrd-$arch"
  unmount "$root"
  trap - EXIT
  mv "$STATE/base-$arch.new" "$STATE/base-$arch.img"
}

disk() { # N
  local root=$STATE/root-vm$1
  mkdir -p "$root"
  cp --sparse=always "$STATE/base-$(arch_of "$1").img" "$STATE/vm$1.new"
  mount -o loop "$STATE/vm$1.new" "$root"
  echo "vm$1" >"$root/etc/hostname"
  { echo '127.0.0.1 localhost'; printf "$UNDERLAY.%s vm%s\n" 1 1 2 2 3 3 4 4; } >"$root/etc/hosts"
  printf '[Match]\nMACAddress=52:54:00:aa:01:0%s\n\n[Network]\nAddress=%s.%s/24\n' "$1" $UNDERLAY "$1" \
    >"$root/etc/systemd/network/20-wire.network"
  unmount "$root"
  mv "$STATE/vm$1.new" "$STATE/vm$1.img"
}

start() { # N
  ! running "$1" || return 0
  [[ -s $STATE/vm$1.img ]] || disk "$1"
  hang_up "$1"
  local arch program console cpu=max machine=()
  arch=$(arch_of "$1")
  case $arch in
    amd64) program=qemu-system-x86_64 console=ttyS0 ;;
    arm64) program=qemu-system-aarch64 console=ttyAMA0 machine=(-machine virt) ;;
    *) fail "expected architecture amd64 or arm64, got $arch" ;;
  esac
  local accel='tcg,tb-size=512'
  [[ $arch != "$OWN" ]] || accel=${ACCEL:-$accel}
  # Debian 13 signs return addresses, and the architecture's own cipher for that is slow to emulate.
  if [[ $arch == arm64 && $accel == tcg* ]]; then cpu+=,pauth-impdef=on; fi
  "$program" "${machine[@]}" -accel "$accel" -cpu "$cpu" -m "${MEMORY:-1024}" -smp 1 \
    -kernel "$STATE/vmlinuz-$arch" -initrd "$STATE/initrd-$arch" -append "root=/dev/vda rw console=$console" \
    -drive "file=$STATE/vm$1.img,format=raw,if=virtio" -device virtio-rng-pci \
    -netdev "user,id=ssh,restrict=on,hostfwd=tcp:127.0.0.1:$((2200 + $1))-:22" \
    -device "virtio-net-pci,netdev=ssh,mac=52:54:00:aa:00:0$1" \
    -netdev "socket,id=wire,mcast=$WIRE,localaddr=127.0.0.1" \
    -device "virtio-net-pci,netdev=wire,mac=52:54:00:aa:01:0$1" \
    -display none -serial "file:$STATE/vm$1.log" -pidfile "$STATE/vm$1.pid" -daemonize
}

up() { # N...
  local number
  for number in "$@"; do
    [[ -s $STATE/base-$(arch_of "$number").img ]] || fail "no base image: run vm.sh image $(arch_of "$number")"
    start "$number"
  done
  for number in "$@"; do wait_for "$number"; done
}

# Installs the binary and runs `weave launch`.
launch() { # N PROGRAM [K=V...]
  [[ -f $2 ]] || fail "launch: expected the program that \`make plugin ARCH=$(arch_of "$1")\` makes, got '$2'"
  put "$1" "$2" /usr/local/bin/weave
  on "$1" "env ${*:3} weave launch" </dev/null
}

cut() { # N
  hang_up "$1"
  ! running "$1" || { kill -9 "$(<"$STATE/vm$1.pid")"; while running "$1"; do sleep 0.1; done; }
  rm -f "$STATE/vm$1.pid"
}

reboot() { # N
  local before after
  before=$(on "$1" cat /proc/sys/kernel/random/boot_id)
  on "$1" systemctl reboot || true
  hang_up "$1"
  until after=$(on "$1" cat /proc/sys/kernel/random/boot_id 2>/dev/null) && [[ $after != "$before" ]]; do sleep 2; done
}

down() { for number in $(machines); do cut "$number"; done; }

command=${1:-help}
[[ $# == 0 ]] || shift
case $command in
  image | up | on | put | launch | reboot | cut | down) "$command" "$@" ;;
  log) cat "$STATE/vm$1.log" ;;
  clean) down; rm -f "$STATE"/vm?.{img,log} ;;
  help | -h | --help) usage ;;
  *) usage >&2; exit 2 ;;
esac
