#!/usr/bin/env bash
# The plugin raises the CPU weight of its own cgroup and of no other, restores it after systemd has
# reset it, and keeps working if it cannot.
. "$(dirname "$0")/../../lib/hosts.sh"

mesh_up 1
cgroups=$(on 1 cat "/proc/$(daemon_pid 1)/cgroup")
if cgroup=$(grep -E '^[0-9]+:(.*,)?cpu[,:]' <<<"$cgroups"); then
  cgroup=/sys/fs/cgroup/cpu${cgroup##*:} file=cpu.shares default=1024
else
  cgroup=/sys/fs/cgroup${cgroups##*0::} file=cpu.weight default=100
fi
is_raised() { [[ $(on 1 cat "$cgroup/$file") == $((default * 10)) ]]; }
FAILURE="failed to raise the plugin's CPU weight"
has_failed() { weave 1 logs | matches -F "$FAILURE"; }

# This machine may have no CPU controller.
if on 1 test -e "$cgroup/$file"; then
  wait_for 2 is_raised
  on 1 test ! -e "$cgroup/../$file" || assert_eq "$(on 1 cat "$cgroup/../$file")" $default "the parent's weight"
  assert_omits "$FAILURE" weave 1 logs

  on 1 sh -c "echo $default >$cgroup/$file"
  wait_for 10 is_raised

  on 1 sh -c "echo $default >/run/weight && mount --bind -o ro /run/weight $cgroup/$file"
fi
wait_for 10 has_failed
local_network 1 web 10.40
run 1 c1 web
on 1 umount "$cgroup/$file" || true
