#!/usr/bin/env bash
# Runs one test stage and prints its result and duration, also appending them to the file $PARTS.
set -uo pipefail

name=${1:?usage: part.sh NAME CMD...}
shift
echo "==== $name"
begin=$SECONDS verdict=ok
"$@" || verdict='NOT OK'
printf '%-8s %5d s  %s\n' "$verdict" $((SECONDS - begin)) "$name" | tee -a "${PARTS:-/dev/null}"
[[ $verdict == ok ]]
