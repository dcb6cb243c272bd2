#!/bin/busybox sh
# shellcheck shell=dash
# The init process of the guests of kernels.sh. It runs the shared directory's job in the root
# directory of the real machine, and then powers off. If it fails, the kernel panics and QEMU exits.
set -e

# The kernel loads modules on demand with the initramfs's /sbin/modprobe.
/bin/busybox mkdir -p /sbin /proc /host
/bin/busybox --install -s /bin
ln -s /bin/busybox /sbin/modprobe
mount -t proc proc /proc
modprobe -a virtio_pci 9pnet_virtio 9p 2>/dev/null || true

options=trans=virtio,version=9p2000.L,msize=512000
mount -t 9p -o $options,ro,cache=loose host /host
mount -t proc proc /host/proc
mount -t sysfs sysfs /host/sys
mount -t devtmpfs devtmpfs /host/dev
ln -s /proc/self/fd /host/dev/fd
ln -s /proc/self/fd/0 /host/dev/stdin
mount -t tmpfs tmpfs /host/tmp
mount -t tmpfs tmpfs /host/run
mkdir /host/run/shared /host/run/host
# The job needs what the mounts above have hidden.
mount -o bind /host /host/run/host
mount -t 9p -o $options,cache=mmap shared /host/run/shared

ip link set lo up

echo "==== Linux $(uname -r)"
chroot /host /bin/bash /run/shared/job
poweroff -f
