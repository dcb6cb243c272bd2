# Helpers for the Docker API proxy cases. Source after hosts.sh.
# shellcheck shell=bash
. "$(dirname "${BASH_SOURCE[0]}")/launch.sh"

p() { on "$1" docker -H unix:///var/run/weave/weave.sock "${@:2}"; } # docker on host N, through the proxy

names() { [[ $(lookup "$1" "$2" "$3") == "$4" ]]; } # N CONTAINER NAME ADDRESS

running() { [[ $(d "$1" inspect -f '{{.State.Running}}' "$2") == true ]]; }

# Prints the network mode of a temporary container created through the proxy.
mode() { # N NAME ARGS...
  p "$1" create --name "$2" "${@:3}" lab >/dev/null
  d "$1" inspect -f '{{.HostConfig.NetworkMode}}' "$2"
  d "$1" rm -f "$2" >/dev/null
}

# Runs a client against host 1's engine directly and through the proxy. The output, one `CALL:
# OUTCOME` line per call, must be identical and cover at least 60 kinds of calls. Use `assert_outcomes` to
# check individual outcomes.
assert_same_through_proxy() { # COMMAND, which takes the API endpoint
  local past kinds
  past=$("$1" unix:///run/docker.sock)
  through=$("$1" unix:///run/weave/weave.sock)
  echo "$through"
  diff <(echo "$past") <(echo "$through") || fail 'results differ through the proxy'
  kinds=$(grep -o '^[a-z0-9 =-]*: ' <<<"$through" | sort -u | wc -l)
  ((kinds >= 60)) || fail "expected 60 kinds of calls, got $kinds"
  echo "$kinds kinds of calls are the same"
}

assert_outcomes() { # LINE...: asserts that assert_same_through_proxy printed these lines
  local line
  for line in "$@"; do grep -qxF -- "$line" <<<"$through" || fail "expected the outcome '$line'"; done
}
