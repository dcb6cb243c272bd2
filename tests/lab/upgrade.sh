#!/usr/bin/env bash
# Upgrades a mesh of three hosts from the git ref FROM, or the static binary FROM_BINARY, to the
# bundle in BUNDLE (default: plugin/). Hosts are upgraded one at a time under traffic, first without
# and then with a password. After each step, the containers must have their addresses and names, and
# every host must be able to start another one.
#
# Lost replies are counted for each step. Only encrypted traffic of the host being upgraded may be
# interrupted. Finally, no request or lookup of an application may fail during such an upgrade.
export LAB=${LAB:-upgrade}
. "$(dirname "$0")/lib/names.sh"
. "$LIB/launch.sh"
. "$LIB/addresses.sh"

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
    rm -rf "$sources/target"
  fi
  echo "$sources/plugin/rootfs/weave"
}

next_host() { echo $(($1 % 3 + 1)); }

# Uses the command line of the version that the host runs.
weave() { on "$1" timeout 60 "${programs[$1]}" "${@:2}"; } # N ARGS...

runs() { runs_program "$1" "${programs[$1]}"; } # N

# Prints what must not change in an upgrade.
snapshot() {
  local number
  for number in 1 2 3; do
    value "$number" '{{.mesh.id}} {{.ipam.ring}} {{.mesh.password}}'
    d "$number" inspect -f '{{.State.Pid}} {{.NetworkSettings.Networks.weave.IPAddress}}' "c$number"
    weave "$number" ipam lookup weave:expose
  done
}

# Starts a container on each host, which every old container must resolve and reach, and vice versa.
assert_mesh_works() { # STEP
  local number other new
  for number in 1 2 3; do
    dns_run "$number" "new$1-$number" weave
    new=$(address "$number" "new$1-$number" weave)
    for other in 1 2 3; do
      wait_for 10 prints "$new" resolves "$other" "c$other" "new$1-$number.weave.local"
      wait_for 10 prints "${addresses[other]}" resolves "$number" "new$1-$number" "c$other.weave.local"
      wait_for 10 reaches "$other" "c$other" "$new"
    done
    wait_for 10 prints 203.0.113.$number weave "$(next_host "$number")" dns-lookup "added$number"
    # Each claim lies in another third of the range, so most need a transfer between versions.
    for other in 33 40 46; do weave "$number" ipam claim "claim$1-$number" "10.$other.$1.$number/12" >/dev/null; done
    assert_refused 'used by' d "$(next_host "$number")" run --rm --network weave --ip "${addresses[number]}" lab true
    no_conflicts "$number" || fail "$(ipam "$number" '.ipam.conflicts[]')"
  done
  all_addresses 3 weave >"$WORK/addresses"
  assert_unique "$WORK/addresses" $((3 + 3 * $1))
}

upgrade_host() { # N PASSWORD
  local number peer lost
  wait_for_preferred_transports
  for number in 1 2 3; do
    ping_start "$number" "c$number" "${addresses[$(next_host "$number")]}" "$WORK/ping$number"
  done
  programs[$1]=$WEAVE
  launch "$1" >"$WORK/launch" 2>&1 || fail "weave launch on host$1: $(<"$WORK/launch")"
  runs "$1" || fail "host$1 does not run the new version"
  mesh_ready 3
  assert_mesh_works "$1"
  assert_eq "$(snapshot)" "$before" "identities, containers and addresses after upgrading host$1"
  for number in 1 2 3; do
    peer=$(next_host "$number") lost=$(ping_stop "$number" "$WORK/ping$number")
    printf '%-9s %-9s %-16s %5s %5s\n' "${2:-none}" "host$1" "host$number to host$peer" \
      "$(awk '/packets transmitted/ {print $1}' "$WORK/ping$number")" "$lost"
    [[ -n $2 && ($number == "$1" || $peer == "$1") ]] || assert_eq "$lost" 0 "replies lost from host$number to host$peer"
  done
}

upgrade_mesh() { # PASSWORD
  local number
  programs=([1]=$old [2]=$old [3]=$old) addresses=()
  PROGRAM=$old launch_up 3 ${1:+"--password=$1"} 2> >(sed '/no password is set/d' >&2)
  for number in 1 2 3; do
    runs "$number" || fail "host$number does not run the old version"
    dns_run "$number" "c$number" weave
    addresses[number]=$(address "$number" "c$number" weave)
    weave "$number" expose >/dev/null
    weave "$number" dns-add 203.0.113.$number -h "added$number"
  done
  before=$(snapshot)
  for number in 1 2 3; do upgrade_host "$number" "$1"; done
  lab down
}

[[ -n ${FROM_BINARY:-}${FROM:-} ]] || fail 'usage: make upgrade-test FROM=GIT-REF, or FROM_BINARY=PATH'
old=${FROM_BINARY:-$(build "$FROM")}
old=$(realpath -e "$old")
! cmp -s "$old" "$WEAVE" || fail "$old and $WEAVE are the same program"

# An earlier run may have left its lab and its crashes.
lab down
find "$WORK" -maxdepth 1 -type f -delete
trap 'code=$?; lab down; ((code == 0)) || cat "$CRASHES" >&2' EXIT

printf '%-9s %-9s %-16s %5s %5s\n' password upgraded 'pings, 20 per s' sent lost
upgrade_mesh ''
upgrade_mesh secret
FROM_BINARY=$old "$LIB/../cases/restarts/unnoticed.sh"
assert_no_crashes
echo "ok: upgraded from ${FROM_BINARY:-$FROM}"
