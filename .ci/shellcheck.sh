#!/usr/bin/env bash
# Runs shellcheck on the given scripts, or on all scripts in the repository. See .shellcheckrc.
set -euo pipefail

cd "$(dirname "$0")/.."
if (($#)); then exec shellcheck "$@"; fi
find . \( -name .git -o -name target -o -path ./plugin -o -path ./release \) -prune -o \
  -type f \( -name '*.sh' -o -path ./.ci/run -o -path "./rootfs-build/debian/p*" \) -exec shellcheck {} +

# These forms hide the failure of a command in a test.
if grep -rnE --include='*.sh' -e '-z "?\$\(' -e '\$\([^<].*\)"? != \*' -e '\| (grep|matches) .*&& fail' -e "eval ['\"]!" \
  tests/lab/cases tests/lab/lib; then
  echo 'These checks pass if their command fails: use prints, omits, assert_empty or assert_omits.' >&2
  exit 1
fi

# With two definitions, the order of sourcing would decide which one a case calls.
if grep -hoE '^[a-z_0-9]+\(\)' tests/lab/lib/*.sh | sort | uniq -d | grep .; then
  echo 'Several files in tests/lab/lib define these functions: rename them.' >&2
  exit 1
fi
