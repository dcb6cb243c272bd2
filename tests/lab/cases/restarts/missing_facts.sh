#!/usr/bin/env bash
# Containers with a restart policy return although the driver cannot learn all about them at once,
# and none returns less protected.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"

crash() { # NAME
  local old
  old=$(container_pid 1 "$1")
  on 1 kill -9 "$old"
  wait_for 20 has_changed "$old" container_pid 1 "$1"
}
is_up() { [[ $(d 1 inspect -f '{{.State.Status}}' "$1") == running ]]; } # NAME
restart_docker() {
  lab dockerd 1 restart
  wait_for 30 has_scope 1 local
}
BOUND='{"default-network-opts": {"bridge": {"com.docker.network.bridge.host_binding_ipv4": "127.0.0.1"}}}'

launch_up 1
network 1 inner --internal --subnet 10.8.0.0/16
d 1 network create -o com.docker.network.bridge.host_binding_ipv4=127.0.0.1 side >/dev/null
run 1 web weave -p 8080:80 --restart always
run 1 worker inner --label works.weave.egress=example.com:443 --restart always
run 1 beside weave -p 8081:80 --restart always
d 1 network connect side beside

scenario 'an edit of daemon.json that dockerd has not read, also after a restart of the daemon'
for edit in '{"log-driver": "json-file",}' "$BOUND"; do
  on 1 sh -c 'echo "$0" >/etc/docker/daemon.json' "$edit"
  kill_and_replace_daemon 1
  for name in web worker; do
    crash $name
    wait_for 20 is_up $name
  done
  weave 1 status --check >/dev/null
done

scenario 'once dockerd has read it, only the container whose port would open stays down'
restart_docker
for name in beside worker; do wait_for 30 is_up $name; done
assert_contains "$(d 1 port beside)" 127.0.0.1:8081
wait_for 20 eval "d 1 inspect -f '{{.State.Error}}' web | matches host_binding_ipv4"
assert_eq "$(d 1 inspect -f '{{.State.Status}}' web)" exited "the state of web"
d 1 rm -f web beside >/dev/null

scenario "Docker's files are not where they were"
run 1 plain weave --restart always
on 1 mv /var/lib/docker/network/files/{local-kv,moved}.db
crash plain
wait_for 20 is_up plain
wait_for 40 has_warning 1 docker-incompatible 'data root'
assert_exit 1 docker-incompatible weave 1 status --check
on 1 kill -9 "$(container_pid 1 worker)"
wait_for 20 eval "d 1 inspect -f '{{.State.Error}}' worker | matches works.weave.egress"
kill_and_replace_daemon 1
on 1 mv /var/lib/docker/network/files/{moved,local-kv}.db
wait_for 40 is_up worker
assert_contains "$(weave 1 status)" 'outbound for 1 container'
wait_for 30 has_no_warning 1 docker-incompatible

scenario 'dockerd dies'
lab dockerd 1 kill9
wait_for 60 has_warning 1 docker-down
assert_exit 1 docker-down weave 1 status --check
lab dockerd 1 start
wait_for 40 has_no_warning 1 docker-down

on 1 rm /etc/docker/daemon.json
launch_down
