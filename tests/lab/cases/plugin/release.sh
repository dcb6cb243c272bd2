#!/usr/bin/env bash
# `make release` produces complete artifacts, and its Debian package can be installed as documented,
# upgraded, removed and purged. A checkout that is not ready to be published is refused.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"
. "$LIB/readme.sh"
template=image

document=$REPO/docs/guides/install.md

# Do not touch the real build directory.
sources=$WORK/sources release=$WORK/sources/release arch=$(dpkg --print-architecture)
rm -rf "$sources"
mkdir -p "$sources"
cp -r "$REPO"/{Makefile,Cargo.*,rust-toolchain.toml,config.json,LICENSE,*.md,rootfs-build,docs,examples,src,crates,benches} "$sources/"
ln -s "$REPO/tests" "$sources/tests"
version=$(sed -n 's/^version = "\(.*\)"$/\1/p' "$sources/Cargo.toml" | head -n 1)
make_release() { # TAG MAINTAINER
  RELEASE_TAG=$1 MAINTAINER=$2 BINARY=$WEAVE make -s -C "$sources" release
}
maintainer='Lab <lab@example.com>'

scenario 'a checkout that is not ready builds nothing'
assert_exit 2 'the tag v0.1.0 does not match' make_release v0.1.0 "$maintainer"
assert_exit 2 'needs a maintainer' make_release "v$version" ''
echo 'It is unreleased.' >>"$sources/docs/guides/swarm.md"
assert_exit 2 'It is unreleased.' make_release "v$version" "$maintainer"
find "$sources" -name '*.md' -exec sed -i -E 's/unreleased|no release has/released/Ig' {} +
sed -i 's/^## /##- /' "$sources/CHANGELOG.md"
assert_exit 2 "no section '## $version'" make_release "v$version" "$maintainer"
sed -i "s/^##- /## /; \$a ## $version" "$sources/CHANGELOG.md"
[[ ! -e $release ]] || fail 'a refused release has left files'

scenario 'the artifacts are complete'
make_release "v$version" "$maintainer"
(cd "$release" && sha256sum --quiet -c SHA256SUMS)
mkdir "$sources/bundle"
tar -C "$sources/bundle" -xzf "$release/plugin-$arch.tar.gz"
cmp "$sources/bundle/rootfs/weave" "$release/weave-$arch"
assert_contains "$(tar -tzf "$release/manual.tar.gz")" man1/weave-launch.1
cmp "$release/report.schema.json" "$REPO/docs/report.schema.json"
assert_contains "$(dpkg-deb --contents "$release"/weave-net_*_"$arch".deb)" usr/share/weave-net/report.schema.json
components=$(jq -r '.components[].name' "$release/weave-$arch.cdx.json")
for name in spake2 ring rust-std libc6-dev; do
  grep -qx $name <<<"$components" || fail "the SBOM lacks $name"
  grep -q "^$name " "$release/THIRD-PARTY-NOTICES-$arch.txt" || fail "the notices lack $name"
done
! grep -qx proptest <<<"$components" || fail 'the SBOM lists a dependency of the tests'
for text in 'Permission is hereby granted' 'GNU LESSER GENERAL PUBLIC LICENSE'; do
  grep -qF "$text" "$release/THIRD-PARTY-NOTICES-$arch.txt" || fail "the notices lack '$text'"
done

scenario 'no link leads to a file that is not packaged'
unpacked=$sources/unpacked
dpkg-deb --extract "$release"/weave-net_*_"$arch".deb "$unpacked"
for archive in "$release"/*.tar.gz; do tar -C "$unpacked" -xzf "$archive"; done
links=0 broken=()
while read -r page; do
  for target in $(zcat -f "$page" | perl -ne 'print "$1\n" while /\]\((?!\w+:)([^)#]+)/g'); do
    ((++links))
    [[ -e ${page%/*}/$target ]] || broken+=("${page#"$sources"/}: $target")
  done
done < <(find "$unpacked" "$release" -name '*.md' -o -name '*.md.gz')
((links > 100)) || fail "found only $links links"
((${#broken[@]} == 0)) || fail "broken links: ${broken[*]}"

lab_up 1
d 1 plugin create "$PLUGIN" "$sources/bundle" >/dev/null
remove_plugin 1

# dpkg must not change this machine. The host already has its own /var/lib, where the package
# database needs only the package's dependency.
on 1 sh -ec 'mkdir /run/upper /run/work /var/lib/dpkg
  mount -t overlay -o lowerdir=/usr,upperdir=/run/upper,workdir=/run/work overlay /usr
  mount -t tmpfs tmpfs /usr/local
  mount -t tmpfs tmpfs /var/log'
dpkg-query --status iproute2 | grep -E '^(Package|Status|Version|Architecture|Maintainer|Description):' |
  on 1 sh -c 'cat >/var/lib/dpkg/status'

typed() { on "$1" bash -c "cd '$release'; ${2//amd64/$arch}"; } # N COMMAND
readme_only_host=1
container_has_network() { assert_contains "$(d 1 run --rm --net=weave lab /usr/bin/ip -4 addr)" 'inet 10.'; }

scenario 'installation starts nothing'
assert_contains "$(readme_follow 'Install the Debian package')" 'weave launch'
assert_empty d 1 plugin ls -q
assert_contains "$(on 1 dpkg --listfiles weave-net)" /usr/share/man/man1/weave-launch.1.gz
typed 1 'WEAVE_PASSWORD=correct-horse weave launch'
container_has_network
name=$(value 1 '{{.mesh.id}}') daemon=$(daemon_pid 1)
[[ -n $name ]] || fail 'the report has no peer ID'

scenario 'an upgrade leaves the plugin running until the next launch'
dpkg-deb --raw-extract "$release"/weave-net_*.deb "$sources/next"
sed -i 's/^Version: .*/&+next/' "$sources/next/DEBIAN/control"
echo next >>"$sources/next/usr/bin/weave"
dpkg-deb -Znone --build "$sources/next" "$sources/next.deb"
assert_contains "$(on 1 dpkg --install "$sources/next.deb")" 'To run this version'
assert_eq "$(daemon_pid 1)" "$daemon" 'PID of the daemon'
typed 1 'weave launch'
runs_program 1 /usr/bin/weave || fail 'the plugin was not replaced'

scenario 'removal stops the plugin, and keeps the identity and the password'
# The scripts ignore the environment, which may select another host's Engine.
on 1 env DOCKER_HOST=tcp://127.0.0.1:1 DOCKER_CONTEXT=other dpkg --remove weave-net
assert_empty d 1 plugin ls -q
assert_omits '^/weave plugin .' on 1 ps -eo args=
on 1 test ! -e /usr/bin/weave
on 1 dpkg --install "$sources/next.deb"
typed 1 'weave launch'
assert_eq "$(value 1 '{{.mesh.id}}')" "$name" 'peer ID'
assert_eq "$(value 1 '{{.mesh.password}} {{.mesh.generated}}')" 'true false' 'whether it has kept its password'
container_has_network

scenario 'purging keeps the state if it is in use, or may be'
keeps_state() { # REASON
  assert_exit 0 "keeping /var/lib/weave: $1" on 1 dpkg --purge weave-net
  on 1 test -e /var/lib/weave/identity.json
  on 1 dpkg --install "$sources/next.deb"
}
lab dockerd 1 stop
keeps_state 'cannot tell'
lab dockerd 1 start
on 1 dpkg --remove weave-net
d 1 plugin create alias "$sources/bundle" >/dev/null
keeps_state 'the plugin alias:latest is installed'
d 1 plugin rm alias >/dev/null
typed 1 'weave launch'

scenario 'purging leaves no files'
on 1 env DOCKER_HOST=unix:///var/run/weave/weave.sock dpkg --purge weave-net
assert_empty d 1 plugin ls -q
assert_empty on 1 find /run/upper -type f
for path in /var/lib/weave{,-net} /run/weave /run/netns/weave; do on 1 test ! -e $path; done
rm -rf "$sources"
