#!/usr/bin/env bash
# Follows docs/guides/swarm.md on nodes that have nothing but the plugin, under an alias.
export PLUGIN=weave:latest
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"
. "$LIB/readme.sh"
. "$LIB/registry.sh"
template=image

document=$REPO/docs/guides/swarm.md
WEAVE=/run/weave/bin/weave
weave() { on "$1" timeout 60 $WEAVE "${@:2}"; }
typed() { on "$1" bash -c "$2"; } # N COMMAND

docker_log() { lab log "$1" | grep -F plugin= | grep -F -- "$2"; } # N TEXT
is_logged_once() { [[ $(docker_log "$@" | wc -l) == 1 ]]; } # N TEXT

lab_up 2
swarm_make 2
registry_up
# As on Debian and Ubuntu.
on 2 mount -o remount,noexec /run

scenario 'a mistyped password is in the log, with a remedy'
readme_follow 'Install the plugin' >/dev/null
mesh_ready 2
for number in 1 2; do lab plugin $number disable -f; done
lab plugin 1 set WEAVE_PASSWORD=a-long-enough-password
lab plugin 2 set WEAVE_PASSWORD=a-long-enough-pasword
for number in 1 2; do lab plugin $number enable; done
wait_for 20 docker_log 2 'outage began (host-shut-out)'
line=$(docker_log 2 'outage began (host-shut-out)')
assert_contains "$line" 'the passwords differ'
assert_contains "$line" "$WEAVE help host-shut-out"
typed 2 "WEAVE_PASSWORD=a-long-enough-password $WEAVE launch" >/dev/null
mesh_ready 2

scenario 'the command needs no installation'
assert_contains "$(readme_follow 'Check the status')" 'Hosts:  2'
wait_for 40 plugin_known_to_swarm 2
network 1 web --attachable
run 2 client web
run 1 server web
wait_for 20 weave 2 trace client server

scenario 'a setting changes without a restart, and nothing else does'
set_on_plugin 1 WEAVE_PUBLISH_PORTS=80
wait_for 20 prints 80 setting 1 WEAVE_PUBLISH_PORTS
other_settings() { report 1 | jq -c '[.settings[] | select(.setting | test("PUBLISH_PORTS|STATUS_ADDR") | not) | .value], .proxy, .plugin_sockets'; }
before=$(other_settings) daemon=$(daemon_pid 1)
readme_only_host=1 readme_follow 'Change a setting' >/dev/null
prints '80 443' setting 1 WEAVE_PUBLISH_PORTS
for address in $UNDERLAY.1:6790 0.0.0.0:6790; do
  weave 1 launch --status-addr "$address" >/dev/null
  router curl -sf --noproxy '*' $UNDERLAY.1:6790/healthz >/dev/null
done
assert_refused 7 on 1 curl -sS 127.0.0.1:6782/healthz
weave 1 launch --unset status-addr >/dev/null
on 1 curl -sf 127.0.0.1:6782/healthz >/dev/null
assert_eq "$(daemon_pid 1) $(other_settings)" "$daemon $before" 'the daemon and its other settings'
assert_omits '^weave$' d 1 network ls --format '{{.Name}}'

scenario 'the later of `weave launch` and `docker plugin set` wins'
restart_plugin 1
wait_for 20 prints '80 443' setting 1 WEAVE_PUBLISH_PORTS
set_on_plugin 1 WEAVE_PUBLISH_PORTS=80
wait_for 20 prints 80 setting 1 WEAVE_PUBLISH_PORTS
readme_only_host=1 readme_follow 'Change a setting' >/dev/null
for _ in 1 2; do
  set_on_plugin 1 WEAVE_DNS_TTL=2
  wait_for 20 prints '80 443' setting 1 WEAVE_PUBLISH_PORTS
done
has_warning 1 setting-invalid WEAVE_PUBLISH_PORTS
weave 1 launch >/dev/null
has_no_warning 1 setting-invalid

scenario 'the outage is logged once at its beginning and at its end, despite the restart'
wait_for 50 docker_log 2 'outage ended (host-shut-out)'
for event in began ended; do is_logged_once 2 "outage $event (host-shut-out)"; done

scenario 'so is one that a task of the daemon has found'
d 2 network create -d bridge hidden >/dev/null
network 1 hidden
for number in 1 2; do wait_for 20 docker_log $number 'outage began (network-hidden)'; done
d 2 network rm hidden >/dev/null
for number in 1 2; do
  wait_for 30 docker_log $number 'outage ended (network-hidden)'
  assert_eq "$(docker_log $number 'a local network has the same name' | wc -l)" 2 "lines about it on host$number"
done

scenario 'so is a firewall that isolates a new daemon'
on 2 nft 'add table inet wall; add chain inet wall in { type filter hook input priority 0; }
  add rule inet wall in tcp dport 6783 drop; add rule inet wall in tcp sport 6783 drop'
kill_and_replace_daemon 2
wait_for 30 docker_log 2 'outage began (host-isolated)'
on 2 nft delete table inet wall
wait_for 30 has_connections 2 1

scenario 'an upgrade that cannot be downloaded or run changes nothing'
daemon=$(daemon_pid 1)
assert_exit 1 'could not be downloaded' weave 1 upgrade $REGISTRY/weaveworks/net-plugin:mistyped
mkdir -p "$WORK/next/rootfs"
cp "$BUNDLE/config.json" "$WORK/next/"
install /bin/false "$WORK/next/rootfs/weave"
push_plugin "$WORK/next"
assert_exit 1 'cannot be run' weave 1 upgrade
assert_eq "$(daemon_pid 1) $(d 1 plugin ls --format '{{.Name}}')" "$daemon weave:latest"

scenario 'an upgrade keeps the alias and the settings, and outlasts a reboot'
push_next_build
weave 1 upgrade --dry-run >/dev/null
assert_eq "$(daemon_pid 1)" "$daemon" 'the daemon after a dry run'
readme_only_host=1 readme_follow 'Upgrade the plugin' >/dev/null
runs_program 1 "$NEXT_BUILD"
on 1 cmp $WEAVE "$NEXT_BUILD"
assert_eq "$(d 1 plugin ls --format '{{.Name}} {{.Enabled}}')" 'weave:latest true'
assert_eq "$(weave 1 upgrade --json | jq .changed)" false 'whether a second upgrade changes anything'
lab reboot 1
mesh_ready 2
runs_program 1 "$NEXT_BUILD"
assert_eq "$(setting 1 WEAVE_PUBLISH_PORTS)" '80 443'
wait_for 60 d 1 start server

scenario '`weave stop` and `weave launch` know the alias'
weave 2 stop
prints false d 2 plugin inspect -f '{{.Enabled}}' weave
assert_exit 3 'to start it, run: weave launch' weave 2 status
assert_exit 3 '`: client' weave 2 status
d 2 plugin create spare "$WORK/next" >/dev/null
launch 2 --plugin --nickname second >/dev/null
d 2 plugin rm spare >/dev/null
assert_eq "$(d 2 plugin ls --format '{{.Name}} {{.Enabled}}')" 'weave:latest true'
mesh_ready 2
assert_reachable_again 2 client "$(address 1 server web)"
run 2 local weave

launch_down
rm -rf "${WORK:?}/next"
