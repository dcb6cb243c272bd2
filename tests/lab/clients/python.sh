#!/usr/bin/env bash
# Installs the Docker SDK for Python into a virtual environment in target/, and prints the path of
# its interpreter. Does not modify the machine's packages.
set -euo pipefail

HERE=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
WANTED=$HERE/requirements.txt
TARGET=$(cd "$HERE/../../.." && pwd)/target
into=$TARGET/lab-python

mkdir -p "$TARGET"
exec 9>"$into.lock"
flock 9
# Reuse the environment if it was completely installed from the same requirements.
if ! cmp -s "$WANTED" "$into/requirements.txt"; then
  python3 -c 'import ensurepip' 2>/dev/null || { echo "python3-venv is missing on this machine: run 'make test-deps'" >&2; exit 1; }
  rm -rf "$into"
  python3 -m venv "$into" >&2
  "$into/bin/pip" install --quiet --disable-pip-version-check --requirement "$WANTED" >&2
  cp "$WANTED" "$into/requirements.txt"
fi
echo "$into/bin/python3"
