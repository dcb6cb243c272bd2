#!/usr/bin/env bash
# Builds the optimised plugin, and runs one benchmark on it. See README.md.
# usage: run.sh NAME [OTHER]    OTHER is another static `weave` binary to compare with
set -euo pipefail

fail() { echo "bench: $*" >&2; exit 2; }

name=${1:?usage: run.sh NAME [OTHER]}
[[ -z ${2:-} || -f $2 && -x $2 ]] || fail "OTHER=$2 is not an executable file"
other=${2:+$(realpath "$2")}
cd "$(dirname "$0")/.."

if [[ -e benches/$name.rs ]]; then
  [[ -z $other ]] || fail "the benchmark $name cannot compare builds: omit OTHER"
  exec cargo bench --locked --bench "$name"
fi
[[ $name == datapath || $name != run && -e benches/$name.sh ]] || fail "there is no benchmark '$name': see benches/README.md"

PROFILE=release rootfs-build/build.sh
if [[ $name == datapath ]]; then
  # OPTIONS can have quoted words.
  eval "options=(${OPTIONS:-})"
  # shellcheck disable=SC2154 # The line above sets it.
  exec python3 -m benches.datapath plugin/rootfs/weave ${other:+--other "$other"} "${options[@]}"
fi
exec "benches/$name.sh" plugin/rootfs/weave ${other:+"$other"}
