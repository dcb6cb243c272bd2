#!/usr/bin/env bash
# Builds the release artifacts in release/: a static binary and a plugin bundle per architecture,
# man pages, shell completions and checksums. Must run on amd64 or arm64.
# ARCH=amd64 or ARCH=arm64 builds only that architecture.
set -euo pipefail
shopt -s inherit_errexit

cd "$(dirname "$0")/.."
own=$(dpkg --print-architecture)
version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml | head -n 1)
# Creates a reproducible archive.
pack() { tar --sort=name --owner=0 --group=0 --numeric-owner --mtime=@0 -czf "$@"; } # ARCHIVE ARGS...

rm -rf release
mkdir release
for arch in ${ARCH:-amd64 arm64}; do
  ARCH=$arch rootfs-build/build.sh
  cp plugin/rootfs/weave "release/weave-$arch"
  pack "release/plugin-$arch.tar.gz" -C plugin config.json rootfs
  [[ $arch == "$own" ]] || continue
  [[ $(release/weave-"$arch" --version) == "weave $version" ]] ||
    { echo "release: expected version $version, got $(release/weave-"$arch" --version)" >&2; exit 1; }
  release/weave-"$arch" manual release/share
  pack release/manual.tar.gz -C release/share .
  rm -r release/share
done
(cd release && sha256sum -- * >SHA256SUMS)
echo "release/ has version $version:"
ls -l release
