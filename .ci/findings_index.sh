#!/usr/bin/env bash
# Prints findings/README.md, which lists the first paragraph of each script's header.
set -euo pipefail

cd "$(dirname "$0")/../findings"
# The order must not depend on the locale.
export LC_ALL=C
cat <<'TEXT'
# Findings

Each script reproduces a surprising behaviour of Docker, Linux or a library, without Weave Net. Its
header records what was expected, what was observed and what the script requires.

`make findings-index` generates this page from the first paragraph of each header.

| Script | Question |
|---|---|
TEXT
for script in *.sh; do
  question=$(sed -n '1d; /^# /!q; s/^# //; s/|/\\|/g; p' "$script" | paste -s -d ' ')
  [[ -n $question ]] || { echo "findings/$script has no header comment" >&2; exit 1; }
  echo "| [${script%.sh}]($script) | $question |"
done
