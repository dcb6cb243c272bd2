#!/usr/bin/env bash
# The launched plugin comes back after a crash, knows its containers again, is replaced by another build without a frame
# lost, and keeps the settings that are not said again.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$(dirname "$0")/../../lib/launch.sh"

launch_up 2
for number in 1 2; do run $number c$number weave; done
one=$(address 1 c1 weave) two=$(address 2 c2 weave)
all_reach_all "1:c1:$one" "2:c2:$two"

# Killed, and killed again at once: Docker would disable a plugin over that.
all_go_best_ways
ping=$WORK/ping
ping_start 2 c2 "$one" "$ping"
before=$(daemon_pid 1)
kill_again() { on 1 kill -9 "$(daemon_pid 1)"; }
for _ in 1 2 3 4 5; do wait_for 10 kill_again; done
wait_for 20 has_connections 1 1
[[ $(daemon_pid 1) != "$before" ]] || fail 'the daemon was not killed'
plugin_enabled 1
assert_nothing_lost 2 "$ping" 'while the daemon was killed'
knows() { weave 1 status endpoints | grep -q "c1.*$one"; }
wait_for 10 knows
named() { [[ "$(weave 1 dns-lookup c1) $(weave 2 dns-lookup c1)" == "$one $one" ]]; }
wait_for 10 named
# Its address is not given to another.
run 1 c3 weave
[[ $(address 1 c3 weave) != "$one" ]] || fail 'an address was given twice'

# Another build: the same program with other bytes at its end.
other=$WORK/weave-other
cp "$WEAVE" "$other"
echo other >>"$other"
all_go_best_ways
ping_start 2 c2 "$one" "$ping"
id=$(d 1 plugin inspect -f '{{.Id}}' "$PLUGIN")
PROGRAM=$other launch 1 >/dev/null
[[ $(d 1 plugin inspect -f '{{.Id}}' "$PLUGIN") != "$id" ]] || fail 'the plugin was not replaced'
mesh_ready 2
assert_nothing_lost 2 "$ping" 'while the plugin was replaced'
# With the peers it had before.
assert_contains "$(d 1 plugin inspect -f '{{.Settings.Env}}' "$PLUGIN")" "WEAVE_PEERS=$UNDERLAY.1 $UNDERLAY.2"

# Killed when the old plugin is gone and the new one not yet there: the next launch has all settings.
echo again >>"$other"
# shellcheck disable=SC2016
on 1 timeout 60 bash -c 'id=$(docker plugin ls -q --no-trunc)
  "$0" launch >/dev/null 2>&1 &
  while [[ $(docker plugin ls -q --no-trunc) == "$id" ]]; do :; done
  kill -9 $!' "$other"
PROGRAM=$other launch 1 >/dev/null
mesh_ready 2
assert_contains "$(d 1 plugin inspect -f '{{.Settings.Env}}' "$PLUGIN")" "WEAVE_PEERS=$UNDERLAY.1 $UNDERLAY.2"

# Other settings hold, and what was there before as well. What Docker's own command sets is as good.
name=$(report 1 | jq -r .mesh.id)
WEAVE_PASSWORD=new PROGRAM=$other launch 1 --ipalloc-takeover-after=never >/dev/null
settings=$(weave 1 status settings)
assert_contains "$settings" 'set, from the file'
assert_contains "$settings" never
assert_contains "$settings" $UNDERLAY.2
weave 1 stop
assert_refused 'not running' weave 1 status
d 1 plugin set "$PLUGIN" WEAVE_PASSWORD_FILE= WEAVE_NICKNAME=one
assert_contains "$(PROGRAM=$other launch 1 --no-restart 2>&1)" 'ignoring obsolete --no-restart'
mesh_ready 2
assert_contains "$(weave 2 status peers)" one
assert_eq "$(report 1 | jq -r .mesh.id)" "$name" 'the peer'

# After a reset it is another peer.
d 1 rm -f c1 c3 >/dev/null
on 1 timeout 30 "$WEAVE" reset >/dev/null
launch 1 $UNDERLAY.2 >/dev/null
mesh_ready 2
[[ $(report 1 | jq -r .mesh.id) != "$name" ]] || fail 'after a reset it is the same peer'
launch_down
