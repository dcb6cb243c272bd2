#!/usr/bin/env bash
# With live-restore, containers keep their connectivity when the engine is stopped or killed, and
# their endpoints can be removed afterwards.
. "$(dirname "$0")/../../lib/hosts.sh"
trust_underlay

lab_up 3
lab dockerd 1 restart --live-restore
plugin_up 3
for number in 1 2 3; do
  network $number web --subnet 10.40.0.0/16
  run $number c$number web --ip 10.40.0.${number}0
done
reaches 2 c2 10.40.0.10
restart_pings
lab dockerd 1 stop
within 15 lab dockerd 1 start
wait_for_recovery 1
lab dockerd 1 kill9
within 15 lab dockerd 1 start
wait_for_recovery 1
assert_nothing_lost 2 "$ping12" "while the engine was stopped and killed"
assert_nothing_lost 3 "$ping32" "between other hosts"
within 5 d 1 rm -f c1
wait_for 5 no_ports_left 1
run 1 c1 web --ip 10.40.0.10
reaches 2 c2 10.40.0.10

scenario 'the daemon finds a dockerd that returns with another PID file'
lab dockerd 1 restart --live-restore --pidfile /run/dockerd.pid
run 1 later web --ip 10.40.0.11
wait_for 10 d 2 exec c2 getent ahostsv4 later
# The lab needs that file to stop dockerd.
on 1 ln -s dockerd.pid /run/docker.pid
