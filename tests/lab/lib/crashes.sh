# Finds panics, and exits of the daemon that a test has not caused. hosts.sh sources this file.
# shellcheck shell=bash

# Reads the log of dockerd or of the plugin, and prints every panic and every exit. Each line of the
# file EXPECTED excuses one exit; see expect_exit. The messages are those of the supervisor.
crashes_in_log() { # [EXPECTED]
  awk -v file="${1:-/dev/null}" '
    function exited(how) { if (expected[how]-- <= 0) print "unexpected exit (" how "): " $0 }
    BEGIN { while ((getline how <file) > 0) expected[how]++ }

    # The message of a panic is on the line after its location.
    has_panicked { print; has_panicked = 0 }
    /panicked at/ { print; has_panicked = 1 }

    /the daemon exited unexpectedly/ {
      match($0, /(signal|exit status): [0-9]+/)
      exited(substr($0, RSTART, RLENGTH))
    }
    /the engine joined or left a swarm; exiting|refusing to start: the password/ { expected["exit status: 0"]++ }
    /the plugin is stopping because the daemon/ { exited("exit status: 0") }

    # A supervisor cannot log its own death, which shows as two starts without a stop. A new dockerd
    # may have missed the stop.
    /the plugin is starting/ { if (is_running) exited("supervisor"); is_running = 1 }
    /the plugin (is stopping|failed to start)|msg="Starting up"/ { is_running = 0 }'
}

# Announces one exit on host N that the case is about to cause. HOW is `signal: NUMBER` or
# `exit status: NUMBER` for the daemon, or `supervisor`.
expect_exit() { echo "$2" >>"$RUN/host$1/expected-exits"; } # N HOW

# Kills the daemon on host N with SIGKILL. Its supervisor starts the next one.
kill_daemon() { # N
  local pid
  pid=$(daemon_pid "$1") || return 1
  expect_exit "$1" 'signal: 9'
  on "$1" kill -9 "$pid"
}

# Kills the daemon on host N, and waits for the supervisor to start the next one.
kill_and_replace_daemon() { # N
  local old
  old=$(daemon_pid "$1")
  kill_daemon "$1"
  wait_for 10 has_changed "$old" daemon_pid "$1"
}

# Kills the supervisor and the daemon on host N. Docker restarts the plugin.
kill_plugin() { # N
  expect_exit "$1" supervisor
  on "$1" pkill -9 -f '^/weave plugin'
}

# Prints the crashes that host N has logged.
host_crashes() { # N
  local host=$RUN/host$1 pid
  [[ ! -e $host/dockerd.log ]] || crashes_in_log "$host/expected-exits" <"$host/dockerd.log"

  # The plugin's own log also covers the time while dockerd was down. It does not show the restarts
  # of dockerd, which may kill the supervisor.
  read -r pid 2>/dev/null <"$host/pid" || return 0
  { grep -ahsv 'the plugin is starting' "/proc/$pid/root/run/weave/log"{.1,} || true; } |
    crashes_in_log "$host/expected-exits"
}

# Adds the crashes of all hosts to the file $CRASHES, which outlives the hosts and their logs.
record_crashes() {
  local number
  for number in $(host_numbers); do
    host_crashes "$number" | sed "s/^/host$number: /" >>"$CRASHES"
  done
}

# Asserts that nothing has crashed since the case began. Also looks for panics in the FILEs and in
# the scratch files, which have the output of commands and of daemons outside the plugin.
assert_no_crashes() { # [FILE...]
  local found
  record_crashes
  found=$(
    [[ ! -e $CRASHES ]] || awk '!seen[$0]++' "$CRASHES"
    grep -IHs -A 1 -d skip -D skip --exclude="${CRASHES##*/}" 'panicked at' "$WORK"/* "$@" || true
  )
  [[ -z $found ]] || fail "crash: $found"
}
