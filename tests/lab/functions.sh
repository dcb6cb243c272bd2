#!/usr/bin/env bash
# Lists the functions in lib/ by file, with their arguments and comments. With WORD, lists only those
# that mention it.
# usage: functions.sh [WORD]
set -euo pipefail

cd "$(dirname "$0")"
awk -v word="${1:-}" '
  /^# shellcheck/ { next }
  /^#/ { comment = comment "\n     " substr($0, 2); next }

  /^[a-z_0-9]+\(\) / {
    arguments = match($0, /[{}(] # /) ? substr($0, RSTART + 3) : ""
    entry = "  " substr($1, 1, length($1) - 2) arguments comment
    if (index(tolower(FILENAME entry), tolower(word))) {
      if (file != FILENAME) print (file ? "\n" : "") FILENAME
      file = FILENAME
      print entry
    }
  }
  { comment = "" }

  END { if (!file) { print "no function mentions " word >"/dev/stderr"; exit 1 } }' lib/*.sh
