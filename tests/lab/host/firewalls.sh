#!/usr/bin/env bash
# Unpacks Debian 13's firewalld, ufw and nft into a root directory for chroot, and prints its path.
# Does not modify the machine's packages or apt lists.
set -euo pipefail

CACHE=${WEAVE_LAB_CACHE:-/var/cache/weave-lab}
root=$CACHE/firewalls

mkdir -p "$CACHE"
exec 9>"$CACHE/.firewalls.lock"
flock 9

if [[ ! -e $root/complete ]]; then
  "$(dirname "$0")/unpack.sh" --dependencies trixie "$root" \
    firewalld dbus-daemon ufw iptables nftables dash coreutils grep sed

  # What the base system and the packages' installation scripts would provide.
  mkdir -p "$root"/{dev,proc,run,tmp,var/log}
  for name in bin sbin lib lib64; do ln -sfn usr/$name "$root/$name"; done
  for name in ip{,6}tables{,-restore,-save}; do ln -sf xtables-nft-multi "$root/usr/sbin/$name"; done
  ln -sf ../bin/true "$root/usr/sbin/modprobe"
  printf 'root:x:0:0::/:/bin/sh\nmessagebus:x:100:100::/:/bin/false\n' >"$root/etc/passwd"
  printf 'root:x:0:\nmessagebus:x:100:\n' >"$root/etc/group"
  cp "$root"/usr/share/ufw/{ufw.conf,iptables/*.rules} "$root/etc/ufw"
  touch "$root/complete"
fi
echo "$root"
