#!/usr/bin/env bash
# Unpacks Debian 12's cloud-init, and prints its root directory. An installed one would reconfigure
# this machine at its next boot.
set -euo pipefail

CACHE=${WEAVE_LAB_CACHE:-/var/cache/weave-lab}
root=$CACHE/cloud-init

mkdir -p "$CACHE"
exec 9>"$CACHE/.cloud-init.lock"
flock 9

[[ -d $root ]] || "$(dirname "$0")/unpack.sh" bookworm "$root" cloud-init
echo "$root"
