#!/usr/bin/env bash
# The bundle installs with `docker plugin`, and `make install` and `uninstall` work. The plugin
# has exactly the privileges listed in docs/reference/settings.md, and enabling it does not block.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"
template=image

lab_up 1
lab plugin 1 install
privileges=$(d 1 plugin inspect "$PLUGIN" | jq -c '.[0].Config | [.Linux.Capabilities, .PidHost, .Mounts, .PropagatedMount, .Linux.Devices, .Network.Type]')
assert_eq "$privileges" '[["CAP_NET_ADMIN","CAP_SYS_ADMIN","CAP_SYS_PTRACE"],true,null,"",null,"host"]' privileges
d 1 plugin disable "$PLUGIN" >/dev/null
within 2 d 1 plugin enable "$PLUGIN"

# Do not touch the real /usr/local or the build directory.
sources=$WORK/sources
rm -rf "$sources"
mkdir -p "$sources/.ci"
cp -r "$REPO"/{Makefile,Cargo.toml,config.json,rootfs-build} "$sources/"
cp "$REPO/.ci/part.sh" "$sources/.ci/"
on 1 mount -t tmpfs tmpfs /usr/local
made() { on 1 env BINARY="$BUNDLE/rootfs/weave" make -s -C "$sources" "$@"; }

# make refuses a password without printing it, and `weave launch` receives one unchanged.
password='ab$cd&ef 9'
for variable in "SETTINGS=WEAVE_PASSWORD=$password" "WEAVE_PASSWORD=$password"; do
  if output=$(made install "$variable" 2>&1); then fail "make accepted ${variable%%=*}"; fi
  assert_contains "$output" 'weave launch'
  [[ $output != *'ef 9'* ]] || fail "make printed the password: $output"
done
made install
on 1 env WEAVE_PASSWORD="$password" /usr/local/bin/weave launch
has_password 1 "$password"
on 1 test -x /usr/local/bin/weave
on 1 test -s /usr/local/share/man/man1/weave-status.1

# Tables as left by trusted subnets and `weave expose`, plus a foreign one.
for table in 'ip weave-vxlan' 'ip6 weave-vxlan' 'ip weave-expose' 'ip others'; do on 1 nft "add table $table"; done
lab dockerd 1 stop
assert_refused 'cannot remove the plugin' made uninstall
lab dockerd 1 start
on 1 env DOCKER_HOST=tcp://127.0.0.1:1 make -s -C "$sources" uninstall
assert_contains "$(made uninstall)" 'is not installed'
on 1 truncate -s 10 /var/lib/weave/launch.json
assert_refused 'cannot tell whether it is in use' weave 1 purge
assert_empty d 1 plugin ls -q
assert_empty on 1 find /usr/local -type f
assert_eq "$(on 1 nft list tables | grep -E 'weave|others')" "table ip others" "firewall tables left"
rm -rf "$sources"
