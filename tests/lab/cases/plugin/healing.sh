#!/usr/bin/env bash
# Encrypted traffic returns without an operator after the daemon hangs, or crashes during a shortage.
# Neither a blocked log nor a lack of CPU time costs the daemon its life.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"

has_traffic() { d 1 exec client ping -c 1 -W 1 "$server"; }

# Prints the plugin's cgroup on host 2 in the hierarchy that has a controller.
plugin_cgroup() { # CONTROLLER
  local root=/sys/fs/cgroup/$1
  [[ -d $root ]] || root=/sys/fs/cgroup
  find "$root/" -type d -name "$(d 2 plugin inspect -f '{{.Id}}' "$PLUGIN")" 2>/dev/null | grep . || true
}

launch_up 2
run 1 client weave
run 2 server weave
server=$(address 2 server weave)
wait_for 20 has_traffic

scenario 'the daemon hangs'
daemon=$(daemon_pid 2)
expect_exit 2 'signal: 9'
on 2 kill -STOP "$daemon"
wait_for 15 has_changed "$daemon" daemon_pid 2
wait_for 15 has_traffic

scenario 'the daemon crashes while no process can start'
cgroup=$(plugin_cgroup pids)
echo 1 >"$cgroup/pids.max"
kill_daemon 2
wait_for 10 on 2 grep -q 'failed to start the daemon' /run/weave/log
echo max >"$cgroup/pids.max"
wait_for 20 has_traffic

scenario 'the daemon gets almost no CPU time'
daemon=$(daemon_pid 2)
cgroup=$(plugin_cgroup cpu)
limit_cpu() { # MICROSECONDS-PER-SECOND
  if [[ -e $cgroup/cpu.max ]]; then
    echo "${1/-1/max} 1000000" >"$cgroup/cpu.max"
  else
    echo 1000000 >"$cgroup/cpu.cfs_period_us"
    echo "$1" >"$cgroup/cpu.cfs_quota_us"
  fi
}
limit_cpu 1000
weave 2 report >/dev/null 2>&1 &
pause 20
limit_cpu -1
wait $! || true
assert_eq "$(daemon_pid 2)" "$daemon" 'the slow daemon'
wait_for 40 has_traffic

scenario 'dockerd stops reading the log'
launch 2 --log-level trace >/dev/null
daemon=$(daemon_pid 2)
on 2 sh -c 'kill -STOP "$(cat /run/docker.pid)"'
on 2 timeout 20 sh -c "yes 'a line for the log' | head -n 30000 >/proc/$daemon/fd/1"
pause 7
has_traffic >/dev/null || fail 'the blocked log has stopped the traffic'
# dockerd's parent has stopped with it, and continues it in turn.
kill -CONT "$(pgrep -f "^nsenter .* dockerd .*/weave-lab/$LAB/host2")"
assert_eq "$(daemon_pid 2)" "$daemon" 'the daemon with a blocked log'
launch 2 --unset log-level >/dev/null

scenario 'the supervisor is killed again just after its restart'
expect_exit 2 supervisor
expect_exit 2 supervisor
on 2 sh -c 'old=$(pgrep -xf "/weave plugin"); kill -9 "$old"
  until new=$(pgrep -xf "/weave plugin") && [ "$new" != "$old" ]; do sleep 0.01; done; kill -9 "$new"'
wait_for 20 has_traffic
d 2 run --rm --network weave lab true

launch_down
