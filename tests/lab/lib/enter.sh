# Helpers for running commands on a host and for sleeping. They are called thousands of times, so
# they avoid spawning extra processes.
# shellcheck shell=bash

RUN=/run/weave-lab/$LAB
# With cgroup v2 a host has a cgroup namespace of its own.
CGROUP_NS=
[[ ! -e /sys/fs/cgroup/cgroup.controllers ]] || CGROUP_NS=-C

# Runs a command on host N.
on() { # N CMD...
  local pid path
  { read -r pid <"$RUN/host$1/pid" && read -r path <"$RUN/path"; } 2>/dev/null || {
    echo "lab: host $1 of lab '$LAB' is not running (lab.sh up)" >&2
    return 1
  }
  PATH=$path nsenter -t "$pid" -m -u -n -p $CGROUP_NS -- "${@:2}" || record_abort $? "host$1" "${@:2}"
}

# Returns CODE, and records a crash if it means that `weave` died of SIGABRT, as after a panic, or of
# SIGSEGV. The caller may expect a failure, or discard the output.
record_abort() { # CODE HOST CMD...
  # Tables, links and a namespace are also called weave, so the name alone does not identify the program.
  local program='(^|rootfs/|bin/|sudo |=[^ ]+ )weave( |$)'
  if [[ ($1 == 134 || $1 == 139) && ${*:3} =~ $program ]]; then
    echo "$2: exit code $1 from: ${*:3}" >>"${CRASHES:-/dev/null}"
  fi
  return "$1"
}

# Sleeps without forking, by reading from a pipe that never has data.
exec {nobody}<> <(:)
pause() { read -r -t "$1" -u "$nobody" || true; } # SECONDS
