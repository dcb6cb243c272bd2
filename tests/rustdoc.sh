#!/usr/bin/env bash
# Replaces rustdoc in `cargo test --doc` and writes the API documentation to target/doc. Unlike
# `cargo doc`, this reuses the dependencies that were built for the tests.
set -euo pipefail

arguments=()
while (($# > 0)); do
  case $1 in
    --test) ;;
    --test-run-directory) shift ;;
    *) arguments+=("$1") ;;
  esac
  shift
done
exec rustdoc --document-private-items --out-dir target/doc "${arguments[@]}"
