#!/usr/bin/env bash
# Unpacks a Docker Engine version and prints its directories in PATH format. Does not modify the
# machine's packages or apt lists.
set -euo pipefail

# 28, 26, 20.10, native (the installed engine) or a directory. The default is the newest that Debian
# packages.
ENGINE=${1:-28}
CACHE=${WEAVE_LAB_CACHE:-/var/cache/weave-lab}

native_version() { dockerd --version 2>/dev/null | sed -n 's/^Docker version \([0-9.]*\).*/\1/p'; }

# Each Debian release ships a different engine version.
suite_of() {
  case $1 in
    20.10) echo bookworm ;;
    26) echo trixie ;;
    28) echo sid ;;
    *) echo "engine $1: expected native, 20.10, 26 or 28" >&2; return 1 ;;
  esac
}

if [[ $ENGINE == */* ]]; then
  [[ -x $ENGINE/dockerd ]] || { echo "engine $ENGINE: expected a folder with dockerd, containerd and runc" >&2; exit 1; }
  realpath "$ENGINE"
  exit 0
fi
if [[ $ENGINE == native || $(native_version) == "$ENGINE".* ]]; then
  command -v dockerd >/dev/null || { echo "no dockerd on this machine: run 'make test-deps'" >&2; exit 1; }
  exit 0
fi
suite=$(suite_of "$ENGINE")
into=$CACHE/engines/$ENGINE
mkdir -p "$CACHE/engines"
exec 9>"$CACHE/engines/.lock"
flock 9
# Their runc needs a newer libc than bookworm has. The installed runc works with every engine.
[[ -x $into/usr/sbin/dockerd ]] || "$(dirname "$0")/unpack.sh" "$suite" "$into" docker.io containerd
echo "$into/usr/sbin:$into/usr/bin"
