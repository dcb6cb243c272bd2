#!/usr/bin/env bash
# `weave launch` reports on each peer, and keeps the password and the other settings when it is
# interrupted or the plugin is removed.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$(dirname "$0")/../../lib/launch.sh"
template=image

lab_up 2
# On a busy machine, an outcome may take longer than launch waits. Repeating it changes nothing.
reports() { launch "$1" "${@:3}" 2>&1 | matches -- "$2"; } # N PATTERN ARGS...
is_connected() { wait_for 15 reports 2 "$UNDERLAY.1: connected to host1 (tunnel, encrypted)"; }

launch 1 --port 7000 --password=first-password $UNDERLAY.1 $UNDERLAY.2 >/dev/null
wait_for 15 reports 1 "$UNDERLAY.2: connection refused"
wait_for 15 reports 1 "$UNDERLAY.1: this host"
assert_exit 1 'keeps trying' launch 2 --port 7000 --password=second-password --wait=1s $UNDERLAY.1
is_rejected() { # without --wait
  local output code=0
  output=$(launch 2 2>&1) || code=$?
  [[ $code == 1 && $output == *"$UNDERLAY.1: password rejected"*'has not joined the mesh'* ]]
}
wait_for 30 is_rejected

launch 2 --password=first-password --wait=4m >/dev/null
is_connected

# A member changes its port only after a stop. Both hosts then name the ports.
assert_stops 2 host-cut-off:port --port 7100
weave 2 stop >/dev/null
launch 2 --port 7100 $UNDERLAY.1:7000 >/dev/null
for number in 1 2; do wait_for 15 has_warning $number mesh-ports-differ '7100 (on host2)'; done
launch 2 --port 7000 $UNDERLAY.1 >/dev/null
is_connected

# The plugin is removed, and then removed and created again.
before=$(plugin_settings 2)
remove_plugin 2
assert_exit 0 'restoring the settings' launch 2
assert_eq "$(plugin_settings 2)" "$before" 'settings after the plugin was removed'
remove_plugin 2
on 2 timeout 300 "$WEAVE" setup >/dev/null
launch 2 >/dev/null
assert_eq "$(plugin_settings 2)" "$before" 'settings after the plugin was created again'

# The password needs no record of a launch.
remove_plugin 2
on 2 rm /var/lib/weave/launch.json
launch 2 --port 7000 $UNDERLAY.1 >/dev/null
is_connected

# `docker plugin set` overrides the stored password, and the next launch keeps the new one.
former=$(weave 2 password)
lab plugin 2 disable -f
lab plugin 2 set WEAVE_PASSWORD=third-password
lab plugin 2 enable
wait_for 20 weave 2 status
current=$(weave 2 password)
[[ $current != "$former" ]] || fail 'docker plugin set has not changed the password'

assert_exit 0 'does not resolve' launch 2 nowhere.invalid
assert_eq "$(weave 2 password)" "$current" 'the password after a launch'

# Docker changes a plugin's settings only while it is disabled.
launch 2 --nickname two >/dev/null 2>&1
assert_omits third-password plugin_settings 2
launch_down
