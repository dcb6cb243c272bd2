#!/usr/bin/env bash
# Unpacks a Docker Engine version and prints its directories in PATH format. Does not modify the
# machine's packages or apt lists.
set -euo pipefail

# 28, 26, 20.10, current (Docker's latest release), native (the installed engine) or a directory.
ENGINE=${1:-28}
CACHE=${WEAVE_LAB_CACHE:-/var/cache/weave-lab}

version_of() { "$1" --version | sed -n 's/^Docker version \([0-9.]*\).*/\1/p'; } # DOCKERD

# Each Debian release ships a different engine version.
suite_of() {
  case $1 in
    20.10) echo bookworm ;;
    26) echo trixie ;;
    28) echo sid ;;
    *) echo "engine $1: expected current, native, 20.10, 26 or 28" >&2; return 1 ;;
  esac
}

# Docker's static build includes containerd, runc and the client.
download_current() { # DIR
  local releases archive
  releases=https://download.docker.com/linux/static/stable/$(uname -m)
  archive=$(curl -fsS --retry 3 "$releases/" | grep -oE 'docker-[0-9]+\.[0-9]+\.[0-9]+\.tgz' | sort -V | tail -n 1)
  echo "Downloading $archive" >&2
  mkdir -p "$1.new"
  curl -fsS --retry 3 "$releases/$archive" | tar -xz --strip-components 1 -C "$1.new"
  mv -T "$1.new" "$1"
}

if [[ $ENGINE == */* ]]; then
  [[ -x $ENGINE/dockerd ]] || { echo "engine $ENGINE: expected a folder with dockerd, containerd and runc" >&2; exit 1; }
  realpath "$ENGINE"
  exit 0
fi
if [[ $ENGINE == native || $(version_of dockerd 2>/dev/null) == "$ENGINE".* ]]; then
  command -v dockerd >/dev/null || { echo "no dockerd on this machine: run 'make test-deps'" >&2; exit 1; }
  exit 0
fi
into=$CACHE/engines/$ENGINE
mkdir -p "$CACHE/engines"
exec 9>"$CACHE/engines/.lock"
flock 9

if [[ $ENGINE == current ]]; then
  [[ -x $into/dockerd ]] || download_current "$into"
  echo "$into"
  exit 0
fi

suite=$(suite_of "$ENGINE")
# Their runc needs a newer libc than bookworm has. The installed runc works with every engine.
[[ -x $into/usr/sbin/dockerd ]] || "$(dirname "$0")/unpack.sh" "$suite" "$into" docker.io containerd

# The version in sid moves on, and results must not be reported for an engine that was never run.
version=$(version_of "$into/usr/sbin/dockerd")
if [[ $version != "$ENGINE".* ]]; then
  rm -rf "${into:?}"
  echo "engine $ENGINE: Debian $suite now ships Engine $version. Update suite_of in $0, or set ENGINE to a folder with Engine $ENGINE" >&2
  exit 1
fi
echo "$into/usr/sbin:$into/usr/bin"
