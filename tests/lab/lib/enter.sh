# Helpers for running commands on a host and for sleeping. They are called thousands of times, so
# they avoid spawning extra processes.
# shellcheck shell=bash

RUN=/run/weave-lab/$LAB
# With cgroup v2 a host has a cgroup namespace of its own.
CGROUP_NS=
[[ ! -e /sys/fs/cgroup/cgroup.controllers ]] || CGROUP_NS=-C

on() { # N CMD...
  local pid path
  { read -r pid <"$RUN/host$1/pid" && read -r path <"$RUN/path"; } 2>/dev/null || {
    echo "lab: host $1 of lab '$LAB' is not running (lab.sh up)" >&2
    return 1
  }
  PATH=$path nsenter -t "$pid" -m -u -n -p $CGROUP_NS -- "${@:2}"
}

# Sleeps without forking, by reading from a pipe that never has data.
exec {nobody}<> <(:)
pause() { read -r -t "$1" -u "$nobody" || true; } # SECONDS
