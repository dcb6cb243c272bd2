#!/usr/bin/env bash
# Runs a Rust test binary for Cargo, and fails if any of its threads or tasks has panicked. The test
# harness notices only a panic of the test's own thread, and Tokio discards that of a detached task.
# usage: fail_on_panic.sh BINARY [ARGUMENT...]
set -u

output=$(mktemp)
trap 'cat "$output"; rm -f "$output"' EXIT
RUST_TEST_NOCAPTURE=1 "$@" >>"$output" 2>&1 || exit

panics=$(grep -c "thread '.* panicked at " "$output") || exit 0
expected=$(grep -c '^test .* - should panic ' "$output")
if ((panics > expected)); then
  echo 'error: the tests passed, but a thread or task of theirs panicked' >>"$output"
  exit 1
fi
