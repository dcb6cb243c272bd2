#!/usr/bin/env bash
# Assembles the Debian package for release.sh, which also sets MAINTAINER and SOURCE_DATE_EPOCH.
# MANUAL is the directory that `weave manual` has filled.
set -euo pipefail
umask 022

(($# == 6)) || { echo 'usage: build.sh VERSION ARCH BINARY NOTICES MANUAL OUTPUT' >&2; exit 2; }
# dpkg sorts 3.1.0~rc.1 before 3.1.0, as Cargo does with 3.1.0-rc.1.
version=${1//-/\~} arch=$2 binary=$3 notices=$4 manual=$5 output=$6
here=$(dirname "$0")
repo=$here/../..
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
share=$root/usr/share
doc=$share/doc/weave-net

install -D -m 755 "$binary" "$root/usr/bin/weave"
install -D -m 644 "$here/lintian-overrides" "$share/lintian/overrides/weave-net"
install -D -m 644 -t "$doc" "$here/copyright" "$repo"/{CHANGELOG,README,SECURITY}.md
install -D -m 644 -t "$share/weave-net" "$repo/docs/report.schema.json"
install -m 644 "$notices" "$doc/THIRD-PARTY-NOTICES"
cp -r "$repo/examples" "$doc/"
# Warnings link to the guides.
mkdir "$doc/docs"
cp -r "$repo"/docs/{README.md,guides,reference,images} "$doc/docs/"
ln -s ../../../weave-net/report.schema.json "$doc/docs/"
# The package leaves out the pages for contributors, so a link to one names its file instead.
find "$doc" -name '*.md' -exec perl -0777 -pi -e '
  s{\[([^][]+)\]\((?:\.\./)*(?:docs/)?(development/[^)#]+)[^)]*\)}{$1 (`docs/$2` in the source)}g;
  s{\[([^][]+)\]\((?:\.\./)*(benches/[^)#]+|CONTRIBUTING\.md|LICENSE)[^)]*\)}{$1 (`$2` in the source)}g' {} +
cat >"$doc/changelog" <<TEXT
weave-net ($version) unstable; urgency=medium

  * See CHANGELOG.md for the changes in this release.

 -- $MAINTAINER  $(date -u -R -d "@$SOURCE_DATE_EPOCH")
TEXT
gzip -9n "$doc"/{changelog,README.md,THIRD-PARTY-NOTICES}
if [[ -d $manual/man ]]; then
  cp -r "$manual"/* "$share/"
  gzip -9n "$share"/man/man1/*
  # Debian reserves site-functions for the administrator.
  mv "$share"/zsh/{site-functions,vendor-completions}
else
  echo "release: $output has no man pages, because only a native binary can generate them" >&2
fi

size=$(du -sk --apparent-size "$root" | cut -f1)
install -D -m 755 -t "$root/DEBIAN" "$here"/{postinst,prerm,postrm}
(cd "$root" && find usr -type f -print0 | LC_ALL=C sort -z | xargs -0 md5sum >DEBIAN/md5sums)
# texlive-binaries also has a /usr/bin/weave. Docker is only suggested, because apt would otherwise
# install a second Engine next to one from a snap or an archive.
cat >"$root/DEBIAN/control" <<TEXT
Package: weave-net
Version: $version
Architecture: $arch
Maintainer: $MAINTAINER
Installed-Size: $size
Depends: iproute2
Recommends: nftables
Suggests: docker.io | docker-ce
Conflicts: texlive-binaries
Section: net
Priority: optional
Description: multi-host container networking for Docker
 Weave Net connects Docker containers across hosts with a virtual Ethernet
 network, with or without a swarm. It allocates addresses, resolves container
 names and encrypts traffic, and needs no external key-value store.
 .
 This package provides the weave command. "weave launch" installs the same
 binary as a Docker managed plugin and starts it.
TEXT
chmod -R u=rwX,go=rX "$root"
dpkg-deb --root-owner-group -Zgzip --build "$root" "$output" >/dev/null
