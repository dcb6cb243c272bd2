# Helpers for the `weave launch` cases. Source after hosts.sh.
# shellcheck shell=bash

WEAVE=$BUNDLE/rootfs/weave

# Creating the plugin is slow on a busy machine.
launch() { on "$1" timeout 300 "${PROGRAM:-$WEAVE}" launch "${@:2}"; } # N ARGS...

# Launches hosts 1 to N, with all of them as peers.
launch_up() { # N [ARGS...]
  local number
  lab_up "$1"
  for ((number = 1; number <= $1; number++)); do
    launch $number $(peer_list "$1") "${@:2}" >/dev/null
  done
  mesh_ready "$1"
  for ((number = 1; number <= $1; number++)); do wait_for 15 has_weave_network $number; done
}

# Creates an executable that counts as another build, because it has more bytes at its end.
other_build() { # PATH [PROGRAM]
  { cat "${2:-$WEAVE}"; echo "$1"; } >"$1"
  chmod +x "$1"
}

runs_program() { on "$1" cmp -s "/proc/$(daemon_pid "$1")/exe" "$2"; } # N PATH

# Restarts the plugin on host N by disabling and enabling it.
restart_plugin() {
  d "$1" plugin disable -f "$PLUGIN" >/dev/null
  d "$1" plugin enable "$PLUGIN" >/dev/null
}

# Restarts dockerd on host N in a mount namespace of its own. SCRIPT prepares that namespace, and
# ends by executing its arguments.
restart_dockerd_in_namespace() { # N SCRIPT [FLAGS...]
  local path
  path=$(<"$RUN/path")
  mkdir -p "$WORK/wrapper"
  printf '#!/bin/sh\nexec unshare -m --propagation slave sh -e %s %s "$@"\n' "$2" "$(on "$1" sh -c 'command -v dockerd')" \
    >"$WORK/wrapper/dockerd"
  chmod +x "$WORK/wrapper/dockerd"
  echo "$WORK/wrapper:$path" >"$RUN/path"
  lab dockerd "$1" restart "${@:3}"
  echo "$path" >"$RUN/path"
}

# Removes the plugin and its settings. The state in /var/lib/weave stays.
remove_plugin() { d "$1" plugin rm -f "$PLUGIN" >/dev/null; } # N

# Changes settings in the way that needs only Docker.
set_on_plugin() { # N K=V...
  lab plugin "$1" disable -f
  lab plugin "$1" set "${@:2}"
  lab plugin "$1" enable
}

# Whether the daemon has this password. A launch with another would restart it.
has_password() { [[ $(trap - ERR; WEAVE_PASSWORD=$2 launch "$1" --dry-run --json --force 2>/dev/null | jq .password_differs) == false ]]; } # N PASSWORD

plugin_settings() { d "$1" plugin inspect -f '{{.Settings.Env}}' "$PLUGIN"; } # N

setting() { value "$1" "{{range .settings}}{{if eq .setting \"$2\"}}{{.value}}{{end}}{{end}}"; } # N NAME: the effective value

# Asserts a command's exit code, and that its output contains TEXT.
assert_exit() { # CODE TEXT CMD...
  local output code=0
  output=$("${@:3}" 2>&1) || code=$?
  [[ $code == "$1" ]] || fail "expected exit code $1, got $code: ${*:3}: $output"
  assert_contains "$output" "$2"
}

# Runs a command twice with --json. Asserts that only the first run reports a change.
assert_changes_once() { # CMD...
  assert_eq "$("$@" --json | jq .changed)" true "whether '$*' changed something"
  assert_eq "$("$@" --json | jq .changed)" false "whether repeating '$*' changed something"
}

# Launches host N after a dry run. Asserts that the dry run changes nothing, and predicts the outcome.
launch_as_previewed() { # N RESTARTS ARGS...
  local before daemon preview restarted=false
  before=$(weave "$1" status settings) daemon=$(daemon_pid "$1")
  preview=$(launch "$1" --dry-run --json "${@:3}")
  assert_eq "$(weave "$1" status settings) $(daemon_pid "$1")" "$before $daemon" 'the daemon after a dry run'

  assert_eq "$(launch "$1" --json "${@:3}")" "$preview" 'the outcome of the launch'
  [[ $(daemon_pid "$1") == "$daemon" ]] || restarted=true
  assert_eq "$(jq .restart <<<"$preview") $restarted" "$2 $2" 'the predicted and the actual restart'
}

# Prints the findings of a dry run as CODE:SUBJECT, and fails unless its exit code agrees with them.
findings() { # N ARGS...
  local output code=0
  output=$(trap - ERR; launch "$1" --dry-run --json "${@:2}" 2>/dev/null) || code=$?
  assert_eq $code "$(jq '[.findings | length, 1] | min' <<<"$output")" "the exit code of a dry run with $output"
  jq -r '[.findings[] | "\(.code):\(.subject)"] | sort | join(" ")' <<<"$output"
}

# Prints what a launch that stops must leave as it is.
launch_state() { # N
  daemon_pid "$1"
  d "$1" plugin inspect -f '{{.Id}} {{.Enabled}} {{.Settings.Env}}' "$PLUGIN"
  on "$1" sh -c 'cksum /var/lib/docker/plugins/*/rootfs/weave* /var/lib/weave/launch.json /var/lib/weave/password.json || true' 2>&1
}

# Asserts that a launch and its dry run fail with these findings, and change nothing.
assert_stops() { # N FINDINGS ARGS...
  local before
  before=$(launch_state "$1")
  assert_eq "$(findings "$1" "${@:3}")" "$2" findings
  assert_exit 1 --force launch "$1" "${@:3}"
  assert_eq "$(launch_state "$1")" "$before" 'the plugin after a launch that has stopped'
}

log_contains() { weave "$1" logs | grep -qF -- "$2"; } # N WORDS

has_weave_network() { [[ $(d "$1" network inspect -f '{{.Driver}}' weave) == weavemesh ]]; }

# Starts a container without a Docker network, for use with `weave attach`.
plain() { # N NAME
  d "$1" run -d --name "$2" --network none lab >/dev/null
}

attached() { # N CONTAINER: its addresses as `weave ps` shows them
  weave "$1" ps "$(d "$1" inspect -f '{{.Id}}' "$2")" | cut -d' ' -f3- -s
}

# Resets all hosts, so that residue_check passes.
launch_down() {
  local number ids
  for number in $(host_numbers); do
    ids=$(d "$number" ps -aq)
    [[ -z $ids ]] || wait_for 30 d "$number" rm -f $ids
    on "$number" timeout 120 "$WEAVE" reset --yes --force >/dev/null 2>/dev/null
  done
}

# Asserts that all threads of a process have `no_new_privs`, and the capabilities that
# docs/reference/settings.md lists.
assert_restricted() { # N PID
  local kept=00000000002c340b actual
  # A thread may exit meanwhile.
  actual=$(on "$1" sh -c "grep -hsE '^(Cap(Prm|Eff|Bnd)|NoNewPrivs)' /proc/$2/task/*/status | sort -u" | xargs)
  assert_eq "$actual" "CapBnd: $kept CapEff: $kept CapPrm: $kept NoNewPrivs: 1" "the privileges of process $2"
}
