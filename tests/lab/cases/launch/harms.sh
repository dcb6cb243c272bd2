#!/usr/bin/env bash
# `weave launch` changes nothing if it would cost a container its next start, or cut the host off. The
# status reports such a container, whatever has caused it.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"

next=$WORK/next
other_build "$next"
set_docker_config() { # JSON
  on 1 sh -c 'echo "$0" >/etc/docker/daemon.json' "$1"
  lab dockerd 1 restart --live-restore
  wait_for 30 has_scope 1 local
}

launch_up 2 --password=first-password
set_docker_config '{}'
run 1 plain weave
run 1 guarded weave --label works.weave.allow=plain
run 1 published weave -p 8080:80
run 1 bound weave -p 127.0.0.1:8081:80
PROGRAM=$next prints '' findings 1

scenario 'containers that cannot start again are an outage on every host'
d 1 network create open >/dev/null
d 1 network connect open guarded
set_docker_config '{"default-network-opts": {"bridge": {"com.docker.network.bridge.host_binding_ipv4": "127.0.0.1"}}}'
for name in guarded published; do wait_for 20 has_warning 1 start-refused "container $name"; done
wait_for 20 status_shows 2 start-refused
for number in 1 2; do assert_exit 1 start-refused weave $number status --check; done

scenario 'an upgrade stops at them'
PROGRAM=$next assert_stops 1 'start-refused:guarded start-refused:published'

scenario 'a change of settings does not'
launch 1 --dns-ttl 7 >/dev/null

scenario '--force accepts them, and Docker confirms the forecast'
PROGRAM=$next assert_exit 0 guarded launch 1 --force --dry-run
PROGRAM=$next assert_exit 0 guarded launch 1 --force
runs_program 1 "$next" || fail 'the forced upgrade has not happened'
for name in plain bound; do d 1 restart -t 0 $name >/dev/null; done
assert_refused host_binding_ipv4 d 1 restart -t 0 published

scenario 'the remedies end the outage, and let an upgrade pass'
d 1 network disconnect open guarded
set_docker_config '{}'
d 1 start published >/dev/null
for number in 1 2; do wait_for 30 weave $number status --check; done
launch 1 >/dev/null
runs_program 1 "$WEAVE" || fail 'the upgrade has not happened'
d 1 restart -t 0 guarded >/dev/null
assert_eq "$(on 1 sh -c 'ls /var/lib/docker/plugins/*/rootfs | grep -c weave')" 1 "the plugin's executables"

scenario 'disabling the drivers that containers use'
assert_stops 1 'start-refused:bound start-refused:guarded start-refused:plain start-refused:published' --plugin=false

scenario 'a port or a password that no other host has'
mesh_ready 2
assert_stops 1 'host-cut-off:password host-cut-off:port' --port 7000 --password=second-password
assert_exit 1 'password was rejected' launch 1 --force --password=second-password
launch 1 --password=first-password >/dev/null
mesh_ready 2

d 1 network rm open >/dev/null
rm "$next"
launch_down
