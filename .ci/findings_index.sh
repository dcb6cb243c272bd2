#!/usr/bin/env bash
# Prints tests/findings/README.md, which lists the first paragraph of each script's header. Fails if
# no workaround cites one of the scripts.
set -euo pipefail

cd "$(dirname "$0")/../tests/findings"
# The order must not depend on the locale.
export LC_ALL=C
cat <<'TEXT'
# Findings

Each script reproduces a surprising behaviour of Docker, Linux or a library, without Weave Net. Its
header records what was expected, what was observed and what the script requires.

A script stays only while a workaround in our code or tests cites it by name, so `git grep NAME` finds
that workaround. Run the script before you remove one, and then delete both.

`make findings-index` generates this page from the first paragraph of each header.

| Script | Question |
|---|---|
TEXT
for script in *.sh; do
  question=$(sed -n '1d; /^# /!q; s/^# //; s/|/\\|/g; p' "$script" | paste -s -d ' ')
  [[ -n $question ]] || { echo "tests/findings/$script has no header comment" >&2; exit 1; }
  grep -rqw --include='*.rs' --include='*.py' --include='*.sh' --exclude-dir=findings "${script%.sh}" ../../{src,crates,tests} ||
    { echo "tests/findings/$script: cite it at its workaround, or delete it" >&2; exit 1; }
  echo "| [${script%.sh}]($script) | $question |"
done
