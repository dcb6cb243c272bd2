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

fetch() {
  local suite=$1 into=$2 apt=$CACHE/apt/$1 mirror
  mirror=$("$(dirname "$0")/mirror.sh")
  [[ -n $mirror ]] || { echo "no Debian mirror among this machine's package sources: name one with WEAVE_LAB_MIRROR" >&2; return 1; }
  mkdir -p "$apt/state/lists/partial" "$apt/cache/archives/partial" "$apt/debs"
  echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $suite main" >"$apt/sources.list"
  local options=(
    -o Dir::State="$apt/state" -o Dir::State::status=/dev/null -o Dir::Cache="$apt/cache"
    -o Dir::Etc::sourcelist="$apt/sources.list" -o Dir::Etc::sourceparts=/dev/null
    -o Dir::Etc::preferencesparts=/dev/null -o Acquire::Languages=none -o Acquire::Retries=3 -o APT::Sandbox::User=root
  )
  apt-get "${options[@]}" -qq update >&2
  (cd "$apt/debs" && rm -f ./*.deb && apt-get "${options[@]}" -qq download docker.io containerd >&2)
  rm -rf "$into.new"
  mkdir -p "$into.new"
  local deb
  for deb in "$apt"/debs/*.deb; do dpkg -x "$deb" "$into.new"; done
  # Their runc needs a newer libc than bookworm has. The installed runc works with every engine.
  rm -rf "$apt" "$into"
  mv "$into.new" "$into"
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
[[ -x $into/usr/sbin/dockerd ]] || fetch "$suite" "$into"
echo "$into/usr/sbin:$into/usr/bin"
