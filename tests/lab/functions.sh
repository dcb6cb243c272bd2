#!/usr/bin/env bash
# Lists the functions in lib/ by file, with their arguments and comments. With WORD, lists only those
# that mention it. A function that no other file calls is private, and is left out.
# usage: functions.sh [WORD]
set -euo pipefail

cd "$(dirname "$0")"
mapfile -t scripts < <(find .. ../../benches -name '*.sh')
awk -v word="${1:-}" '
  # First counts the files in which each name occurs.
  !is_listing {
    if (/^ *#/) next
    for (i = split($0, names, /[^a-z_0-9]+/); i > 0; i--) if (!seen[FILENAME, names[i]]++) files[names[i]]++
    next
  }

  /^# shellcheck/ { next }
  /^#/ { comment = comment "\n     " substr($0, 2); next }

  /^[a-z_0-9]+\(\) / {
    arguments = match($0, /[{}(] # /) ? substr($0, RSTART + 3) : ""
    name = substr($1, 1, length($1) - 2)
    entry = "  " name arguments comment
    if (files[name] > 1 && index(tolower(FILENAME entry), tolower(word))) {
      if (file != FILENAME) print (file ? "\n" : "") FILENAME
      file = FILENAME
      print entry
    }
  }
  { comment = "" }

  END { if (!file) { print "no function mentions " word >"/dev/stderr"; exit 1 } }' "${scripts[@]}" is_listing=1 lib/*.sh
