#!/usr/bin/env bash
# The launched plugin recovers from a crash, restores its endpoints, is upgraded without
# interrupting traffic, and keeps settings that are not specified again.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$(dirname "$0")/../../lib/launch.sh"
trust_underlay

launch_up 2
for number in 1 2; do run $number c$number weave; done
one=$(address 1 c1 weave) two=$(address 2 c2 weave)
all_reach_all "1:c1:$one" "2:c2:$two"

scenario 'kill the daemon repeatedly'
# Our supervisor restarts it, whereas Docker would disable the plugin.
wait_for_preferred_transports
ping=$WORK/ping
ping_start 2 c2 "$one" "$ping"
before=$(daemon_pid 1)
for _ in 1 2 3 4 5; do wait_for 10 kill_daemon 1; done
wait_for 20 has_connections 1 1
assert_ne "$(daemon_pid 1)" "$before" 'PIDs of the daemon'
plugin_enabled 1
assert_nothing_lost 2 "$ping" 'while the daemon was killed'
knows() { weave 1 status endpoints | matches "c1.*$one"; }
wait_for 10 knows
named() { [[ "$(weave 1 dns-lookup c1) $(weave 2 dns-lookup c1)" == "$one $one" ]]; }
wait_for 10 named
# The container's address is not allocated twice.
run 1 c3 weave
assert_ne "$(address 1 c3 weave)" "$one" 'addresses of two containers'

scenario 'an upgrade restarts only the daemon'
other=$WORK/weave-other
other_build "$other"
wait_for_preferred_transports
ping_start 2 c2 "$one" "$ping"
supervisor_pid() { on 1 pgrep -f '^/weave plugin$'; }
supervisor=$(supervisor_pid)
PROGRAM=$other assert_exit 0 'changed: upgraded the plugin' launch 1 --dns-ttl 7
runs_program 1 "$other" || fail 'the new version is not running'
assert_eq "$(supervisor_pid)" "$supervisor" 'pid of the supervisor'
assert_eq "$(setting 1 WEAVE_DNS_TTL)" 7 'the TTL'
mesh_ready 2
assert_nothing_lost 2 "$ping" 'during the upgrade'
restart_plugin 1
wait_for 15 runs_program 1 "$other"
mesh_ready 2

scenario 'a version with another manifest needs a new plugin'
plugin_id() { d 1 plugin inspect -f '{{.Id}}' "$PLUGIN"; }
LC_ALL=C sed 's|"workdir": "/"|"workdir":  ""|' "$WEAVE" >"$other"
wait_for_preferred_transports
ping_start 2 c2 "$one" "$ping"
id=$(plugin_id)
PROGRAM=$other launch 1 >/dev/null
assert_ne "$(plugin_id)" "$id" 'IDs of the old and the new plugin'
mesh_ready 2
assert_nothing_lost 2 "$ping" 'while the plugin was replaced'
assert_contains "$(plugin_settings 1)" "WEAVE_PEERS=$UNDERLAY.1 $UNDERLAY.2"

scenario 'kill launch between removing the old plugin and creating the new one'
# The next launch restores the settings.
other_build "$other"
on 1 timeout 60 bash -c 'id=$(docker plugin ls -q --no-trunc)
  "$0" launch >/dev/null 2>&1 &
  while [[ $(docker plugin ls -q --no-trunc) == "$id" ]]; do :; done
  kill -9 $!' "$other"
PROGRAM=$other launch 1 >/dev/null
mesh_ready 2
assert_contains "$(plugin_settings 1)" "WEAVE_PEERS=$UNDERLAY.1 $UNDERLAY.2"
assert_eq "$(setting 1 WEAVE_DNS_TTL)" 7 'the TTL'

scenario 'new settings are merged with existing ones, including those from `docker plugin set`'
name=$(report 1 | jq -r .mesh.id)
weave 2 stop
wait_for 10 has_connections 1 0
WEAVE_PASSWORD=new-password PROGRAM=$other launch 1 --ipalloc-takeover-after=never >/dev/null
settings=$(weave 1 status settings)
assert_eq "$(setting 1 WEAVE_PASSWORD)" set 'the password'
assert_contains "$settings" never
assert_contains "$settings" $UNDERLAY.2
weave 1 stop
assert_refused 'not running' weave 1 status
d 1 plugin set "$PLUGIN" WEAVE_NICKNAME=one
assert_contains "$(PROGRAM=$other launch 1 --no-restart 2>&1)" 'ignoring obsolete --no-restart'
WEAVE_PASSWORD=new-password launch 2 >/dev/null
mesh_ready 2
assert_contains "$(weave 2 status peers)" one
assert_eq "$(report 1 | jq -r .mesh.id)" "$name" 'the peer'

scenario 'a reset gives the host a new identity'
d 1 rm -f c1 c3 >/dev/null
on 1 timeout 30 "$WEAVE" reset --yes >/dev/null
WEAVE_PASSWORD=new-password launch 1 $UNDERLAY.2 >/dev/null
mesh_ready 2
assert_ne "$(report 1 | jq -r .mesh.id)" "$name" 'peer IDs before and after a reset'
launch_down
