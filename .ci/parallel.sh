#!/usr/bin/env bash
# Runs `make` once for each argument, which lists targets and variables, all at the same time. Each
# continues after a failure. Unlike `make --jobs`, this keeps the targets of one argument in order.
set -uo pipefail

# Each make gets its own process group, so that an interrupt can stop all that it has started.
set -m
pids=()
trap 'kill -- "${pids[@]/#/-}" 2>/dev/null; wait; exit 130' INT TERM HUP
for targets in "$@"; do
  read -ra words <<<"$targets"
  make --no-print-directory --keep-going "${words[@]}" </dev/null &
  pids+=($!)
done

failed=()
for pid in "${pids[@]}"; do
  wait "$pid" || failed+=("$1")
  shift
done

for targets in "${failed[@]}"; do echo "FAILED: make $targets" >&2; done
[[ ${#failed[@]} == 0 ]]
