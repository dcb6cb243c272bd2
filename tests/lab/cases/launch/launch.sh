#!/usr/bin/env bash
# The classic workflow on hosts with only Docker and the binary: launch, run containers on the
# `weave` network, status, ps, stop, relaunch and reset.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$(dirname "$0")/../../lib/launch.sh"
template=image
trust_underlay

lab_up 2
assert_refused 'weave launch' weave 1 status
output=$(launch 1 $UNDERLAY.2 2>&1)
assert_contains "$output" 'docker run --net=weave'
launch 2 $UNDERLAY.1 >/dev/null
mesh_ready 2
# The network exists when the command returns.
has_weave_network 1 || fail 'there is no network `weave`'
# Cleanup jobs prune unused networks. The default network is recreated automatically.
first=$(d 1 network inspect -f '{{.Id}}' weave)
assert_contains "$(d 1 system prune -f)" weave
is_another() { has_weave_network 1 && has_changed "$first" d 1 network inspect -f '{{.Id}}' weave; }
wait_for 10 is_another
for number in 1 2; do
  within 20 run $number c$number weave
done
one=$(address 1 c1 weave) two=$(address 2 c2 weave)
all_reach_all "1:c1:$one" "2:c2:$two"
plugin_enabled 1

scenario 'launching again does not restart the daemon'
daemon=$(daemon_pid 1)
assert_contains "$(launch 1)" 'nothing changed'
assert_eq "$(daemon_pid 1)" "$daemon" 'pid of the daemon'

scenario 'commands can be repeated, and say whether they changed anything'
for command in 'launch --dns-ttl 9' 'launch --unset dns-ttl' "connect $UNDERLAY.9" "launch $UNDERLAY.2" \
  'expose -h gate' hide 'dns-add c1 -h www' 'dns-remove c1 -h www' 'ipam allocate weave:x' 'ipam release weave:x' \
  stop-proxy launch-proxy; do
  assert_changes_once weave 1 $command
done
assert_eq "$(setting 1 WEAVE_DNS_TTL)" 1 'the TTL'

scenario 'status commands'
assert_contains "$(weave 1 version)" 'daemon  3.'
assert_contains "$(weave 1 status)" host1
assert_contains "$(weave 1 status)" 'generated: only paired hosts can join'
assert_contains "$(weave 1 status connections)" established
assert_contains "$(weave 1 ps)" "$one/12"
assert_contains "$(weave 1 ps --json c1)" "$one/12"
assert_empty weave 1 ps nobody
for section in health hosts targets connections peers networks endpoints multicast services ipam dns plugin settings; do
  weave 1 status $section --json | jq -e . >/dev/null
  weave 1 status $section | matches .
done
weave 1 status hosts | matches -E '^host2 .* direct, VXLAN .* 1450 '
assert_contains "$(weave 1 status peers)" 1450
assert_contains "$(weave 1 status connections)" 1450
weave 1 status plugin | matches -E '^/run/docker/plugins/weavemesh.sock +listening' || fail 'the driver socket is not listening'
assert_omits /host/run weave 1 status plugin
# Networks are shown by name.
assert_eq "$(weave 1 status networks --json | jq -r '.[].networks[].name')" weave
weave 1 status endpoints | matches -E "^c1 +weave +$one " || fail 'c1 is not listed on the network weave'
assert_eq "$(weave 1 report -f '{{.DNS.Domain}}{{range .mesh.peers}} {{.nickname}}{{end}}' | tr ' ' '\n' | sort | paste -sd' ')" 'host1 host2 weave.local'
weave 1 report -f '{{json .version}}' | matches -xE '"3\.0\.0\+[0-9a-z.]{8,}"'
assert_report_matches_schema 1
assert_refused 'invalid template: expected' weave 1 report -f '{{'
shown=$(on 1 timeout 60 "$WEAVE" status --watch | grep -m 2 -c 'Version:' || true)
assert_eq "$shown" 2 'status refreshes'
log_contains 1 'peer="host2 ('
wait_for_preferred_transports
assert_contains "$(on 1 curl -sf http://127.0.0.1:6782/metrics)" 'weave_connections{state="established",type="fastdp",encryption=""} 1'
for metric in weave_dns_entries weave_mesh_sessions_total 'weave_tunnel_sent_bytes_total{peer="host2"' weave_ips; do
  assert_contains "$(on 1 curl -sf http://127.0.0.1:6782/metrics)" "$metric"
done
assert_contains "$(on 1 curl -sf http://127.0.0.1:6782/)" '<!doctype html>'
assert_contains "$(on 1 curl -s -X POST -d '{}' http://127.0.0.1:6782/connect)" 'read-only'

scenario 'containers keep their connectivity and addresses across stop and relaunch'
ping=$WORK/ping
ping_start 2 c2 "$one" "$ping"
assert_changes_once weave 1 stop
assert_refused 'not running' weave 1 status
assert_changes_once launch 1
mesh_ready 2
assert_eq "$(address 1 c1 weave)" "$one"
assert_nothing_lost 2 "$ping" 'while the daemon was stopped and launched'
assert_contains "$(weave 1 ps)" "$one/12"

scenario 'removed commands point to their replacements'
assert_refused 'docker run --net=weave' weave 1 run 10.2.1.1/24 -ti lab
assert_refused 'weave status dns' weave 1 --local status dns
# The commands require root.
nobody() { on 1 setpriv --reuid 65534 --clear-groups "$WORK/weave" "$@"; }
install -m 755 "$WEAVE" "$WORK/weave"
assert_refused 'requires root' nobody status
assert_refused 'requires root' nobody daemon
assert_refused 'requires root' nobody launch

scenario 'components can be toggled, and the choice persists across restarts'
weave 1 stop-plugin
wait_for 5 on 1 test ! -e /run/docker/plugins/weavemesh.sock
restart_plugin 1
wait_for 15 weave 1 status
on 1 test ! -e /run/docker/plugins/weavemesh.sock
assert_omits --net=weave launch 1
on 1 test ! -e /run/docker/plugins/weavemesh.sock
weave 1 launch-plugin
wait_for 5 on 1 test -S /run/docker/plugins/weavemesh.sock
run 1 c3 weave
reaches 1 c3 "$two"

scenario '`weave setup` only installs the plugin'
assert_contains "$(on 1 timeout 60 "$WEAVE" setup)" 'is ready'

mesh_ready 2

scenario 'a host moves to a mesh with a password, but not by accident'
assert_stops 1 host-cut-off:password --password=correct-horse
mesh_ready 2
on 1 jq -e '.current == null' /var/lib/weave/password.json >/dev/null
weave 1 stop
assert_exit 1 'keeps trying' launch 1 --password=correct-horse --wait=1s
launch 2 --password=correct-horse --wait=4m >/dev/null

scenario 'the password is hidden from users of the host and of Docker'
assert_eq "$(report 1 | jq .mesh.password)" true 'whether a password is set'
assert_omits correct-horse d 1 plugin inspect "$PLUGIN"
assert_omits correct-horse on 1 ps -eww -o args=
assert_eq "$(on 1 stat -c %a /var/lib/weave/password.json)" 600 'mode of the password file'
launch 1 >/dev/null
assert_eq "$(report 1 | jq .mesh.password)" true 'whether a password is still set'
assert_refused 'must not be empty' launch 1 --password=
mesh_ready 2

scenario 'reset leaves nothing behind'
assert_exit 2 'pass --yes' weave 1 reset
plugin_enabled 1
launch_down
assert_contains "$(weave 1 reset --yes)" 'nothing changed'
for number in 1 2; do
  assert_empty d $number plugin ls -q
  assert_empty d $number network ls -q -f driver=weavemesh
  on $number test ! -e /var/lib/weave/identity.json
  on $number test ! -e /run/netns/weave
  assert_omits weave on $number nft list tables
done
