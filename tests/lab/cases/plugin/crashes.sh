#!/usr/bin/env bash
# Self-test of the check for crashes that follows every case. Each host loses its daemon in another
# way, and the evidence must survive a reset, a reboot and the end of the lab.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"

# Runs a command that ends the daemon on host N, and waits until the next one responds.
restart_by() { # N CMD...
  local old
  old=$(daemon_pid "$1")
  "${@:2}"
  wait_for 20 has_changed "$old" daemon_pid "$1"
  wait_for 20 weave "$1" status
}

# Asks the supervisor on host N to stop, and aborts the daemon before it can.
abort_during_shutdown() { # N
  on "$1" sh -ec 'kill -STOP $0; kill -TERM $(ps -o ppid= -p $0); kill -ABRT $0; kill -CONT $0' "$(daemon_pid "$1")"
}

has_crashed() { host_crashes "$1" | matches -F "$2"; } # N WORDS

ulimit -c 0
launch_up 4

scenario 'restarts that the case has asked for pass, and so do crashes of other programs'
restart_by 1 kill_daemon 1
restart_by 2 kill_plugin 2
restart_by 3 restart_plugin 3
on 1 sh -c 'kill -SEGV $$' weave-vxlan || true
on 1 ip netns exec weave sh -c 'kill -SEGV $$' || true
assert_no_crashes

scenario 'all others fail'
restart_by 1 on 1 kill -KILL "$(daemon_pid 1)"
weave 1 reset --yes --force

on 2 sh -c "echo \"thread 'main' panicked at src/main.rs\" >/proc/$(daemon_pid 2)/fd/2"
wait_for 5 log_contains 2 src/main.rs
on 2 timeout --foreground --preserve-status -s ABRT 1 "$WEAVE" logs -f >/dev/null 2>&1 || true

lab dockerd 3 kill9
restart_by 3 on 3 kill -USR1 "$(daemon_pid 3)"
lab reboot 3
wait_for 20 weave 3 status

# These end the plugin. They come last, because Docker gives up on a plugin that exits right after a start.
on 2 pkill -KILL -f '^/weave plugin'
on 3 kill -TERM "$(daemon_pid 3)"
abort_during_shutdown 4
wait_for 20 has_crashed 2 'unexpected exit (supervisor)'
wait_for 20 has_crashed 3 'unexpected exit (exit status: 0)'
wait_for 20 has_crashed 4 'while it was stopping'

lab down
for crash in 'host1: unexpected exit (signal: 9)' 'host2: unexpected exit (supervisor)' "thread 'main' panicked" \
  'logs -f' 'host3: unexpected exit (signal: 10)'; do
  assert_refused "$crash" assert_no_crashes
done
rm "$CRASHES"
