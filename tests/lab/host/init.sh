#!/bin/bash
# Sets up fresh namespaces as a host, then becomes its PID 1. Runs under `unshare -n -m -u -p -f`.
# Arguments: host number, state directory, run directory (both as seen from outside), switch
# address, cgroup version (1 or 2), CPU controller mount point (v1 only), and the lab's cgroup.
set -eu
number=$1 state=$2 run=$3 switch=$4 cgroups=$5 cpu=$6 group=$7
name=host$number

# Read the outer PID with a shell builtin, before /proc is remounted.
read -r outer_pid _ </proc/self/stat

mount --make-rprivate /
hostname "$name"
# Fresh machines do not forward; dockerd turns it on and then sets the FORWARD policy to DROP.
# A namespace that inherits 1 would never show what that policy does to a driver.
echo 0 >/proc/sys/net/ipv4/ip_forward
ip link set lo up

mkdir -p "$state"/lib/{docker,containerd,weave} "$state/docker" /etc/docker
printf '127.0.0.1 localhost\n127.0.1.1 %s\n' "$name" >"$state/hosts"
echo "$name" >"$state/hostname"
# This address refuses immediately. With a real resolver, `service create` would wait for a
# registry.
echo "nameserver $switch" >"$state/resolv.conf"
mount --bind "$state/hosts" /etc/hosts
mount --bind "$state/hostname" /etc/hostname
mount --bind "$state/resolv.conf" /etc/resolv.conf
mount --bind "$state/docker" /etc/docker
mount --bind "$run" /mnt
# Hidden mounts would remain in mountinfo, and runc would mistake them for the plugin's mount.
awk '$5 ~ "^/var/lib/" {print $5}' /proc/self/mountinfo | tac | while read -r point; do
  case $state/ in "$point"/*) ;; *) umount -l "$point" ;; esac
done
mount --bind "$state/lib" /var/lib
mount -t tmpfs -o mode=755 tmpfs /run
mkdir -p /run/lock

mkdir /run/sys
mount -t sysfs sysfs /run/sys
if [ "$cgroups" = 2 ]; then
  # The root of the cgroup namespace (unshare -C) must have no processes once controllers are
  # enabled.
  mount -t cgroup2 cgroup /run/sys/fs/cgroup
  mkdir /run/sys/fs/cgroup/init
  echo 0 >/run/sys/fs/cgroup/init/cgroup.procs
  sed 's/\(^\| \)\([a-z]\)/ +\2/g' /run/sys/fs/cgroup/cgroup.controllers >/run/sys/fs/cgroup/cgroup.subtree_control
else
  mount --rbind /sys/fs/cgroup /run/sys/fs/cgroup
  # Keep the containers' CPU cgroups at the top level; see `cgroup_enter` in lab.sh.
  [ -z "$cpu" ] || mount --bind "$cpu" "/run$cpu/$group/host$number"
fi
mount --move /run/sys /sys
rmdir /run/sys
mount -t proc proc /proc

# Like systemd, since volumes and plugins with shared mounts need it. The peer group is new, so no
# mounts leak to the machine.
mount --make-rshared /

# `pid` is the process through which the lab enters the host. A case may replace it.
echo "$outer_pid" >/mnt/init.pid
echo "$outer_pid" >/mnt/pid.new
mv /mnt/pid.new /mnt/pid
umount /mnt
# Docker's own packages keep docker-init outside PATH.
PATH=$PATH:/usr/libexec/docker
exec docker-init -s -- sleep infinity </dev/null >/dev/null 2>&1
