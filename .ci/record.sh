#!/usr/bin/env bash
# Runs `make` once for each argument, which lists targets and variables, and continues after a
# failure. Adds the output, the result and the commit of each to target/results/, which is attached
# to a release. The plugin is the release build, unless PROFILE or BINARY selects another.
set -uo pipefail

(($# > 0)) || { echo "usage: record.sh 'TARGET [NAME=VALUE...]'..." >&2; exit 2; }
cd "$(dirname "$0")/.." || exit 1
results=target/results
mkdir -p $results
export PROFILE=${PROFILE:-release}
# The caller's variables would override those that the lab cases pass to their own `make`.
unset MAKEFLAGS

failed=()
for check in "$@"; do
  read -ra words <<<"$check"
  commit=$(git describe --always --dirty --abbrev=8 --exclude '*') || exit 1
  started=$(date -u +%Y%m%dT%H%M%SZ) begin=$SECONDS result=passed
  if ! make --no-print-directory "${words[@]}" </dev/null 2>&1 | tee "$results/$started-${check//[^[:alnum:].]/-}.log"; then
    result=FAILED
    failed+=("$check")
  fi
  echo "$started $commit Linux $(uname -r): make $check: $result after $((SECONDS - begin)) s" | tee -a $results/summary.txt
done

for check in "${failed[@]}"; do echo "FAILED; to repeat it: ${BINARY:+BINARY=$BINARY }.ci/record.sh '$check'" >&2; done
[[ ${#failed[@]} == 0 ]]
