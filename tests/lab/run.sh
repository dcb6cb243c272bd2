#!/usr/bin/env bash
# Runs the cases whose path below cases/ contains one of the PATTERNs (default: all), each in a
# fresh lab with the engine selected by ENGINE, and checks for leaks and crashes after each. Cases
# mostly wait, so LANES of them run in parallel. Logs go to TEST_LOGS (default: /tmp/weave-lab-tests/$LAB).
# CASES narrows the cases down, as select.sh describes. Those with a line `# Alone:` run by themselves.
#
# The gate runs a commit's cases in two stages. STAGE=1 runs beside the build of the Rust tests. STAGE=2 has
# the cases that run alone, and the further ones, which start only if they are expected to end before the
# Unix time DEADLINE.
set -uo pipefail

HERE=$(cd "$(dirname "$0")" && pwd)
export LAB=${LAB:-test}
lanes=${LANES:-$((3 * $(nproc)))}
# Timeout for a hung case. plugin/uptime alone sleeps for 305 s, and a busy machine is much slower.
seconds=${TEST_SECONDS:-1800}
logs=${TEST_LOGS:-/tmp/weave-lab-tests/$LAB}
mkdir -p "$logs" /run/lock

exec 9>"/run/lock/weave-lab-$LAB"
flock -n 9 || { echo "tests are already running in lab '$LAB': choose another name with LAB=..." >&2; exit 2; }

lab() { "$HERE/lab.sh" "$@"; }

# Prints the lines of select.sh whose case contains one of the patterns.
matching() { # [PATTERN...]
  local line pattern
  while read -r line; do
    for pattern in "${@:-}"; do
      [[ ${line%% *} == *"$pattern"* ]] || continue
      echo "$line"
      break
    done
  done
}

# Prints why each of the selected cases is selected, and how to repeat that.
explain() { # LINES
  local reason
  for reason in core share changed further; do
    awk -v reason=$reason '$3 == reason {print $1}' <<<"$1" | xargs -r echo "$reason:" | fold -sw 120
  done
  echo "selected $(wc -l <<<"$1") cases; CASES=$(git -C "$HERE" rev-parse --short=8 "$CASES") repeats that, and CASES=all selects all"
}

show_hosts() {
  local number
  for number in $(lab ps 2>/dev/null | sed -n 's/^host\([0-9]*\) .*/\1/p'); do
    echo "---- host$number: status"
    timeout 10 bash -c ". '$HERE/lib/hosts.sh'; trap - ERR; status $number || weave $number status" 2>&1 | tail -n 60
    echo "---- host$number: links in namespace weave"
    lab exec "$number" ip -n weave -br link 2>&1
    echo "---- host$number: dockerd and plugin"
    lab log "$number" | grep -v -e 'net\.ipv4\.' -e '\[core\]' -e memberlist -e 'default vlan' -e 'loading plugin' \
      -e 'shim disconnected' -e 'cleaning up' -e 'cleanup warnings' -e 'ignoring event' -e rmServiceBinding | tail -n "${LOG_LINES:-60}"
  done
}

# Prints the first crash, or error from an assertion, the lab or Docker, or else the failing line.
reason() { # LOG
  grep -m 1 '^failed: crash' "$1" ||
    grep -m 1 -E '^(failed:|lab:|Error |docker:)' "$1" || grep -m 1 '^failed' "$1" || echo 'see its log'
}

# Prints the result of each scenario, and what was skipped. A failure ends the case, because the
# scenarios build on each other.
scenarios() { # LOG RESULT-OF-THE-LAST
  sed -n 's/^scenario: //p' "$1" | sed -e "\$s/^/  $2: /" -e '$!s/^/  passed: /'
  sed -n 's/^skipped: /  &/p' "$1"
}

# Runs one case in a fresh lab, then checks for leaks.
run_case() { # FILE LOG
  local code
  lab down >/dev/null 2>&1
  # Remove the scratch files and directories of the previous case, which may be from an earlier run.
  rm -rf --one-file-system "/tmp/weave-lab-tests/${LAB:?}"
  timeout "$seconds" bash "$1" >"$2" 2>&1 </dev/null
  code=$?
  [[ $code != 124 ]] || echo "failed: timed out after $seconds s" >>"$2"
  if [[ $code != 0 ]]; then
    # When a case ends within a command that wait_for repeats, the reason is only in the file `wait`.
    grep -q '^failed' "$2" || { echo 'failed: exited inside wait_for; last output:'; tail -n 5 "/tmp/weave-lab-tests/$LAB/wait"; } >>"$2" 2>&1
    return $code
  fi

  # A failure inside `$(...)` or in the background does not end the case, but it has been logged.
  # Cases stop their background commands with SIGINT, SIGKILL or SIGTERM.
  ! grep -qP '^failed(: | with exit code (?!130|137|143))' "$2" || return 1

  timeout 600 bash -c ". '$HERE/lib/hosts.sh'; residue_check" >>"$2" 2>&1 </dev/null
}

# Also follows a case that has failed, because a crash is then the likely cause.
check_for_crashes() { # LOG
  local output
  output=$(bash -c '. "$0"; assert_no_crashes "$1"' "$HERE/lib/hosts.sh" "$1" 2>&1 </dev/null) && return
  echo "$output" >>"$1"
  return 1
}

# Pops the next case from the queue, past those for which no time is left. Fails if the queue is empty.
next_case() {
  (
    flock 8
    local name duration reason
    while read -r name duration reason <"$logs/queue"; do
      sed -i 1d "$logs/queue"
      if [[ $reason != further || -z ${DEADLINE:-} ]] || ((EPOCHSECONDS + duration <= DEADLINE)); then
        echo "$name"
        exit
      fi
      echo "$name" >>"$logs/left-out"
    done
    exit 1
  ) 8>"$logs/queue.lock"
}

lane() { # N
  local name log begin has_passed
  export LAB=$LAB-$1
  trap 'lab down >/dev/null 2>&1' EXIT
  trap 'exit 130' INT TERM
  while name=$(next_case); do
    log=$logs/${name//\//-}.log begin=$SECONDS has_passed=true
    run_case "$HERE/cases/$name.sh" "$log" || has_passed=false
    check_for_crashes "$log" || has_passed=false
    if $has_passed; then
      { echo "ok $name ($((SECONDS - begin)) s)"; scenarios "$log" passed; } >"$log.shown"
    else
      show_hosts >>"$log" 2>&1
      {
        echo "not ok $name: $(reason "$log") ($((SECONDS - begin)) s)"
        scenarios "$log" 'failed in or after'
        sed 's/^/    /' "$log"
      } >"$log.shown"
    fi

    # Print the result in one piece, since other lanes write concurrently.
    cat "$log.shown"
    head -n 1 "$log.shown" >>"$logs/verdicts"
    rm "$log.shown"
  done
}

run_lanes() { # COUNT LINE...
  local number
  (($# > 1)) || return 0
  printf '%s\n' "${@:2}" >"$logs/queue"
  pids=()
  for ((number = 1; number <= $1; number++)); do
    lane "$number" 9>&- &
    pids+=($!)
  done
  wait "${pids[@]}"
}

selected=$("$HERE/select.sh" | matching "$@") || exit 2
[[ -n $selected ]] || { echo "no case matches '$*'" >&2; exit 2; }
[[ ${CASES:-all} =~ ^(all|core)$ || ${STAGE:-} == 2 ]] || explain "$selected"

together=() alone=()
while read -r line; do
  if grep -q '^# Alone:' "$HERE/cases/${line%% *}.sh"; then
    [[ ${STAGE:-} == 1 ]] || alone+=("$line")
  elif [[ $line == *' further' ]]; then
    [[ ${STAGE:-} == 1 ]] || together+=("$line")
  else
    [[ ${STAGE:-} == 2 ]] || together+=("$line")
  fi
done <<<"$selected"
count=$((${#together[@]} + ${#alone[@]}))
((count > 0)) || exit 0

# Fetch the engine and build the host templates once, before the lanes start.
"$HERE/host/engines.sh" "${ENGINE:-}" >/dev/null || exit 1
templates=$(mktemp -d /var/lib/weave-lab-XXXXXX)
pids=()
trap 'kill "${pids[@]}" 2>/dev/null; wait; rm -rf "$templates"' EXIT
trap 'exit 130' INT TERM
# Clean up after an interrupted run.
lab down >/dev/null 2>&1
lab template "$templates" || exit 1
export LAB_TEMPLATES=$templates

: >"$logs/verdicts"
: >"$logs/left-out"
run_lanes 1 "${alone[@]}"
run_lanes "$lanes" "${together[@]}"

if [[ -s $logs/left-out ]]; then
  count=$((count - $(wc -l <"$logs/left-out")))
  sort "$logs/left-out" | xargs echo 'left out:' | fold -sw 120
  echo "no time was left for $(wc -l <"$logs/left-out") cases, the further ones of the changed subjects"
fi

grep '^not ok' "$logs/verdicts" | cut -c -300
# Count passes, since a killed lane records no result for its case.
passed=$(grep -c '^ok' "$logs/verdicts")
echo "$passed passed, $((count - passed)) failed"
[[ $passed == "$count" ]]
