#!/usr/bin/env bash
# Checks the dependencies against deny.toml. Security advisories are skipped, with a notice that is
# also appended to the file $PARTS, if their database cannot be downloaded.
set -euo pipefail

cd "$(dirname "$0")/.."
checks=(bans licenses sources)
if timeout 60 cargo deny fetch db; then
  checks+=(advisories)
else
  printf '%-16s  %s\n' SKIPPED 'security advisories: cannot download the RustSec database' | tee -a "${PARTS:-/dev/null}"
fi
cargo deny --locked check "${checks[@]}"
