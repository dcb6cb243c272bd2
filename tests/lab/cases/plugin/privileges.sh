#!/usr/bin/env bash
# Every thread of the plugin's supervisor and daemon has only the documented capabilities and cannot
# gain others, also after a crash.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$(dirname "$0")/../../lib/launch.sh"

mesh_up 1
daemon=$(daemon_pid 1)
supervisor=$(on 1 ps -o ppid= -p "$daemon")
for process in $supervisor $daemon; do assert_restricted 1 "$process"; done

kill_daemon 1
has_restarted() { has_changed "$daemon" daemon_pid 1 && weave 1 status; }
wait_for 15 has_restarted
assert_restricted 1 "$(daemon_pid 1)"
