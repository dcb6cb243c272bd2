#!/usr/bin/env bash
# Measures the failover, failure detection and restart times that the documentation states, on three real
# engines, and fails if one is not met. Takes about 30 minutes, and needs an idle machine.
# usage: recovery.sh BINARY [OTHER]    static `weave` binaries; OTHER has no limits, and takes up to 25 minutes more
#   ROUNDS=9    ONLY='failover udp resets flapping promises pauses'; the further part `suspicions` takes three times MINUTES=10
export LAB=${LAB:-recovery}
. "$(dirname "$0")/../tests/lab/lib/hosts.sh"
. "$REPO/benches/lib/compare.sh"
binary=$(realpath -e "${1:?usage: recovery.sh BINARY [OTHER]}")
select_binary "$binary"
. "$LIB/launch.sh"
. "$LIB/services.sh"
. "$REPO/benches/lib/failover.sh"
. "$REPO/benches/lib/flows.sh"
ROUNDS=${ROUNDS:-9}
other=${2:+$(realpath -e "$2")}
# The interval of ping_start.
PING_MS=50
failed=0

# Like wait_for, without the backoff. Prints the milliseconds since BEGIN.
time_until() { # BEGIN CMD...
  until "${@:2}" >/dev/null 2>&1; do
    (($(now_ms) - $1 < 60000)) || fail "timed out: ${*:2}"
    pause 0.01
  done
  echo $(($(now_ms) - $1))
}

# Runs a measurement ROUNDS times, and compares the median with the limit, if there is one.
row() { # WHAT LIMIT-MS CMD...
  local round
  for ((round = 0; round < ROUNDS; round++)); do "${@:3}"; done >"$WORK/samples"
  print_row "$1" "$2" "$WORK/samples"
}

print_row() { # WHAT LIMIT-MS FILE
  local median verdict=''
  median=$(median <"$3")
  if [[ -n $2 ]]; then
    verdict="at most $2: ok"
    ((${median%.*} <= $2)) || verdict="at most $2: NOT MET" failed=1
  fi
  printf '%-44s %7s %7s  %s\n' "$1" "$median" "$(sort -n "$3" | tail -n 1)" "$verdict"
}

has_lost_host3() { has_connections 1 1 && has_connections 2 1; }

dead_peer() {
  local supervisor daemon begin
  daemon=$(daemon_pid 3) supervisor=$(on 3 pgrep -f '^/weave plugin$')
  # The supervisor would restart the daemon before its absence could be observed.
  on 3 kill -STOP "$supervisor"
  begin=$(now_ms)
  on 3 kill -9 "$daemon"
  time_until "$begin" has_lost_host3
  on 3 kill -CONT "$supervisor"
  mesh_ready 3
}

failed_link() {
  lab cut 3
  time_until "$(now_ms)" has_lost_host3
  lab heal 3
  mesh_ready 3
}

# Prints for how long a container gets no replies while the plugin restarts on the other host.
restart() {
  wait_for_preferred_transports
  ping_start 2 c2 10.40.1.10 "$WORK/ping"
  lab plugin 1 disable -f
  lab plugin 1 enable
  mesh_ready 3
  wait_for 10 reaches 2 c2 10.40.1.10
  pause 0.2
  echo $(($(ping_stop 2 "$WORK/ping") * PING_MS))
}

# Prints the longest gap between the replies that a container gets while CMD acts on the other host.
# Without a pause, that is the interval between requests, about 5 ms.
longest_gap() { # CMD...
  rm -f "$WORK/stop"
  inside 2 c2 python3 -SI "$CLIENTS/steady.py" "$WORK/stop" echo "$(address 1 c1 weave)" &
  pause 1
  "$@" >/dev/null 2>"$WORK/errors" || fail "$*: $(<"$WORK/errors")"
  # The shortest time between two starts of a daemon is 1 s.
  pause 1.5
  mesh_ready 2
  touch "$WORK/stop"
  wait $!
}

change_setting() { launch 1 --dns-ttl $(($(setting 1 WEAVE_DNS_TTL) + 1)); }
crash() { on 1 kill -9 "$(daemon_pid 1)"; }
upgrade() {
  local running=$PROGRAM
  PROGRAM=$spare spare=$running
  launch 1
}

encrypted_pauses() { # BINARY
  local number PROGRAM=$1 spare=$WORK/next
  other_build "$spare" "$1"
  lab down
  launch_up 2 --password=correct-horse
  for number in 1 2; do run "$number" "c$number" weave; done
  wait_for 10 reaches 2 c2 "$(address 1 c1 weave)"

  echo "encrypted traffic of $1 pauses"
  row '  while nothing happens' '' longest_gap true
  row '  at a changed setting' '' longest_gap change_setting
  row '  at a crash of the daemon' '' longest_gap crash
  row '  at an upgrade' '' longest_gap upgrade
  row '  at a restart of the plugin' '' longest_gap restart_plugin 1
  rm "$WORK/next"
}

# These are "immediate" and "about 5 s" in docs/development/internals.md, "within a second" in the guide to names,
# and the ten seconds of the threat model. All include the time that the polling commands take.
promises() {
  lab down
  mesh_up 3 "WEAVE_TRUSTED_SUBNETS=$UNDERLAY.0/24"
  local_network 3 web 10.40
  for number in 1 2 3; do run "$number" "c$number" web --ip "10.40.$number.10"; done

  row 'VXLAN traffic pauses in a plugin restart' 0 restart
  row 'all peers detect a dead daemon' 250 dead_peer
  row 'all peers detect a failed link' 5500 failed_link
  row 'a name appears on another host' 1000 new_name

  lab down
  launch_up 3 --password=correct-horse
  for number in 2 3; do run "$number" "c$number" weave; done
  ROUNDS=1 row 'a removed host loses its traffic and names' 10000 removed_host
}

new_name() {
  run 1 new web
  time_until "$(now_ms)" d 2 exec c2 getent hosts new
  d 1 rm -f new >/dev/null
  wait_for 10 eval '! weave 2 dns-lookup new'
}

removed_host() {
  local address
  address=$(address 3 c3 weave)
  is_shut_out() { ! inside 2 c2 ping -c 1 -W 0.2 "$address" && ! d 2 exec c2 getent hosts c3; }
  wait_for 10 reaches 2 c2 "$address"
  weave 1 remove host3 --yes >/dev/null &
  time_until "$(now_ms)" is_shut_out
  wait $!
}

pauses() {
  encrypted_pauses "$WEAVE"
  [[ -z $other ]] || encrypted_pauses "$other"
}

trap 'lab down' EXIT
printf '%-44s %7s %7s\n' "$ROUNDS rounds, in ms" median worst
for part in ${ONLY:-failover udp resets flapping promises pauses}; do "$part"; done
exit $failed
