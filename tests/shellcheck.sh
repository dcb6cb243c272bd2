#!/usr/bin/env bash
# Runs shellcheck on the given scripts, or on all scripts in the repository. See .shellcheckrc.
set -euo pipefail

cd "$(dirname "$0")/.."
if (($#)); then exec shellcheck "$@"; fi
find . \( -name .git -o -name target -o -path ./plugin -o -path ./release \) -prune -o \
  -type f \( -name '*.sh' -o -path ./.ci/run -o -path "./rootfs-build/debian/p*" \) -exec shellcheck {} +
