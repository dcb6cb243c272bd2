#!/usr/bin/env bash
# `weave launch` succeeds while Docker is still creating or enabling the plugin for an earlier
# command, and concurrently with other launches.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$(dirname "$0")/../../lib/launch.sh"
template=image

lab_up 1

# The archive takes about eight seconds to arrive.
archive=$WORK/plugin.tar
tar -C "$BUNDLE" -cf "$archive" config.json rootfs
on 1 curl -s --unix-socket /var/run/docker.sock --limit-rate $(($(stat -c %s "$archive") / 8)) \
  -H 'Content-Type: application/x-tar' --data-binary "@$archive" "http://docker/plugins/create?name=$PLUGIN" &
earlier=$!
sleep 1
launch 1 --nickname=first >/dev/null
# On a busy machine the launch may have come first.
wait $earlier || true
plugin_enabled 1
assert_contains "$(plugin_settings 1)" WEAVE_NICKNAME=first

# The daemon starts before Docker reports the plugin as enabled.
weave 1 stop
d 1 plugin enable "$PLUGIN" >/dev/null &
earlier=$!
on 1 timeout 300 sh -c 'until "$0" status >/dev/null 2>&1; do sleep 0.01; done; exec "$0" launch' "$WEAVE" >/dev/null
wait $earlier

# Concurrent launches keep each other's settings.
launch 1 --nickname=second >/dev/null &
other=$!
launch 1 --mtu=1300 >/dev/null
wait $other
assert_contains "$(plugin_settings 1)" WEAVE_NICKNAME=second
assert_contains "$(plugin_settings 1)" WEAVE_MTU=1300
weave 1 status >/dev/null
launch_down
