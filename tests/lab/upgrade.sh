#!/usr/bin/env bash
# Tests the upgrade from the git ref FROM, or the static binary FROM_BINARY, to the bundle in BUNDLE
# (default: plugin/). The parts are in upgrade/. Each gets a lab of its own, and LANES of them (default:
# 2) run at a time. TEST selects those whose name contains it.
export LAB=${LAB:-upgrade}
. "$(dirname "$0")/lib/hosts.sh"

# Builds a ref with its own build script, and prints the binary's path. The build is kept.
build() { # REF
  local commit sources
  commit=$(git -C "$REPO" rev-parse --verify "$1^{commit}") || fail "FROM=$1 is not a git ref"
  sources=$REPO/target/upgrade/$commit
  if [[ ! -x $sources/plugin/rootfs/weave ]]; then
    mkdir -p "$sources"
    git -C "$REPO" archive "$commit" | tar -C "$sources" -xm
    # These variables describe the new version.
    env -u BINARY -u CARGO_TARGET_DIR -u MAKEFLAGS make -C "$sources" plugin >&2 || fail "cannot build $1"
    rm -rf "${sources:?}/target"
  fi
  echo "$sources/plugin/rootfs/weave"
}

# Runs a part in a fresh lab, and prints its output once it has ended.
run_part() { # NUMBER SCRIPT [ARGS...]
  local log=$WORK/part$1.log begin=$SECONDS result=ok
  LAB=$LAB-$1 bash "$LIB/../upgrade/$2.sh" "${@:3}" >"$log" 2>&1 </dev/null || result='not ok'
  # A failure inside `$(...)` does not stop the part.
  if grep -q '^failed with exit code' "$log"; then result='not ok'; fi
  printf '%s\n%s: %s (%d s)\n\n' "$(<"$log")" "$result" "${*:2}" $((SECONDS - begin))
  [[ $result == ok ]]
}

[[ -n ${FROM_BINARY:-}${FROM:-} ]] || fail 'usage: make upgrade-test FROM=GIT-REF, or FROM_BINARY=PATH'
origin=${FROM_BINARY:-$FROM}
FROM_BINARY=${FROM_BINARY:-$(build "$FROM")}
FROM_BINARY=$(realpath -e "$FROM_BINARY")
export FROM_BINARY
! cmp -s "$FROM_BINARY" "$BUNDLE/rootfs/weave" || fail "$FROM_BINARY and $BUNDLE/rootfs/weave are the same program"

# Hosts of 0c15458a and earlier must be upgraded together. Their version names no commit.
if [[ $("$FROM_BINARY" --version) == *+* ]]; then
  export FORCE=
  parts=('rolling swarm secret-password' 'rolling swarm' 'rolling standalone' unnoticed name_owners passwords networks)
else
  export FORCE=--force
  parts=('together swarm' 'together standalone' open_mesh harms)
fi
parts+=(reservations backup private_network)

selected=$(printf '%s\n' "${parts[@]}" | nl -w 1 | grep -F -- "${TEST:-}") || fail "no part has '$TEST' in its name"
export -f run_part
export LIB WORK
xargs -P "${LANES:-2}" -L 1 bash -c 'run_part "$@"' - <<<"$selected" || fail "the upgrade from $origin: see 'not ok' above"
echo "ok: upgraded from $origin"
