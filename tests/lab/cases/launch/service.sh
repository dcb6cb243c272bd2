#!/usr/bin/env bash
# The daemon as a system service, with the capabilities from examples/systemd/weave.service. It
# starts before Docker so that containers can restart, restarts without interrupting traffic, and is
# left alone by `weave launch`.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$(dirname "$0")/../../lib/launch.sh"
template=image
trust_underlay

unit() { sed -n "s/^$1=//p" "$REPO/examples/systemd/weave.service"; }
rights=-all$(unit CapabilityBoundingSet | tr '[:upper:]' '[:lower:]' | sed 's/cap_/,+/g; s/ //g')
assert_eq "$(unit ExecStart) $(unit NoNewPrivileges)" 'weave daemon yes'

start() { # N
  on "$1" env WEAVE_PEERS="$(peer_list 2)" \
    setpriv --bounding-set "$rights" --no-new-privs "$WEAVE" daemon >>"$WORK/service$1" 2>&1 &
}
stop() { # N
  on "$1" pkill -TERM -f 'weave daemon$'
  wait_for 10 omits 'weave daemon$' on "$1" ps -eww -o args=
}

lab_up 2
for number in 1 2; do start $number; done
mesh_ready 2
for number in 1 2; do
  wait_for 15 has_weave_network $number
  run $number c$number weave --restart always
done
one=$(address 1 c1 weave) two=$(address 2 c2 weave)
all_reach_all "1:c1:$one" "2:c2:$two"
assert_omits lacks weave 1 status
assert_restricted 1 "$(on 1 pgrep -f 'weave daemon$')"
manual=$(weave 1 attach 10.99.1.1/24 c1) other=$(weave 2 attach 10.99.1.2/24 c2)
wait_for 5 reaches 1 c1 "$other"
weave 1 expose >/dev/null
weave 1 hide
# The proxy socket has the same owner and group as Docker's.
on 1 chown 5:5 /run/docker.sock
weave 1 launch-proxy >/dev/null
served() { [[ $(on 1 stat -c %u:%g /run/weave/weave.sock) == 5:5 ]] && on 1 docker -H unix:///run/weave/weave.sock version; }
wait_for 10 served
weave 1 stop-proxy >/dev/null

# `weave launch` and `weave stop` refuse, and point to systemctl only where systemd is running.
assert_refused 'stop the process `weave daemon`' launch 1
on 1 mkdir -p /run/systemd/system
assert_refused 'systemctl disable --now weave' launch 1
assert_refused 'systemctl stop weave' weave 1 stop
assert_refused 'journalctl -u weave' weave 1 logs
on 1 rm -r /run/systemd

# Restart the service as systemd would.
wait_for_preferred_transports
ping=$WORK/ping
ping_start 2 c2 "$one" "$ping"
stop 1
assert_refused 'not running' weave 1 status
start 1
wait_for 15 has_connections 1 1
assert_nothing_lost 2 "$ping" 'while the service restarted'
assert_contains "$(weave 1 ps)" "$one/12"
reaches 2 c2 "$manual"

# Docker starts after the daemon and finds its containers' network driver.
lab dockerd 1 restart
back() { [[ $(d 1 inspect -f '{{.State.Running}}' c1) == true ]] && reaches 1 c1 "$two"; }
wait_for 20 back
assert_reachable_again 1 c1 "$two"

for number in 1 2; do
  d $number rm -f c$number >/dev/null
  d $number network rm weave >/dev/null
  stop $number
done
launch_down
