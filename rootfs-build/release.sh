#!/usr/bin/env bash
# Builds the release artifacts in release/. Each architecture gets a static binary, a plugin bundle,
# a Debian package, third-party notices and an SBOM. Must run on amd64 or arm64.
# ARCH=amd64 or ARCH=arm64 builds only that architecture. BINARY=path packages a prebuilt binary,
# which must come from this checkout and toolchain for the notices and the SBOM to be accurate.
# RELEASE_TAG=vVERSION first checks that the checkout is ready to be published under that tag.
set -euo pipefail
shopt -s inherit_errexit

cd "$(dirname "$0")/.."

fail() { echo "release: $*" >&2; exit 1; }
# Creates a reproducible archive.
pack() { tar --sort=name --owner=0 --group=0 --numeric-owner --mtime=@0 -czf "$@"; } # ARCHIVE ARGS...

check_ready_to_publish() {
  [[ $RELEASE_TAG == "v$version" ]] ||
    fail "the tag $RELEASE_TAG does not match version $version: correct the tag or Cargo.toml"
  [[ -n ${MAINTAINER:-} ]] ||
    fail "a published package needs a maintainer: set MAINTAINER='Name <address>', on GitHub as a repository variable"
  if grep -rniE --include='*.md' 'unreleased|no release has' ./*.md docs/{README.md,guides,reference} examples >&2; then
    fail "the lines above say that there is no release: rewrite them"
  fi
  grep -qE "^## ${version//./\\.}( |$)" CHANGELOG.md || fail "CHANGELOG.md has no section '## $version': add it"
}

version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml | head -n 1)
[[ -z ${RELEASE_TAG:-} ]] || check_ready_to_publish

python=/opt/weave-net-tools/python/bin/python3
[[ -x $python ]] || fail "the CycloneDX library is missing: run 'make release-deps'"
MAINTAINER=${MAINTAINER:-$(git log -1 --format='%an <%ae>')} ||
  fail "cannot name the package's maintainer without Git: set MAINTAINER='Name <address>'"
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || date +%s)}
export MAINTAINER SOURCE_DATE_EPOCH

# The native binary comes first, because it generates the manual for all packages.
own=$(dpkg --print-architecture)
architectures=("${ARCH:-$own}")
if [[ -z ${ARCH:-}${BINARY:-} ]]; then
  if [[ $own == amd64 ]]; then architectures+=(arm64); else architectures+=(amd64); fi
fi

manual=$(mktemp -d)
trap 'rm -rf "$manual"' EXIT
chmod 755 "$manual"
rm -rf release
mkdir release
for arch in "${architectures[@]}"; do
  binary=release/weave-$arch notices=release/THIRD-PARTY-NOTICES-$arch.txt
  ARCH=$arch rootfs-build/build.sh
  cp plugin/rootfs/weave "$binary"
  pack "release/plugin-$arch.tar.gz" -C plugin config.json rootfs
  if [[ $arch == "$own" ]]; then
    reported=$("$binary" --version)
    # The commit follows the plus sign.
    [[ ${reported%%+*} == "weave $version" ]] || fail "expected version $version, got $reported"
    "$binary" manual "$manual"
    pack release/manual.tar.gz -C "$manual" .
  fi
  "$python" rootfs-build/third_party.py "$arch" "$notices" "$binary.cdx.json"
  rootfs-build/debian/build.sh "$version" "$arch" "$binary" "$notices" "$manual" "release/weave-net_${version}_$arch.deb"
done
cp LICENSE docs/report.schema.json release/
(cd release && sha256sum -- * >SHA256SUMS)
echo "release/ has version $version:"
ls -l release
