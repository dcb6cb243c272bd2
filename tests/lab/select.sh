#!/usr/bin/env bash
# Prints the names of the cases that CASES selects, longest first, and explains a commit's selection
# on standard error.
#
#   all        every case
#   core       those in core-cases.txt
#   a commit   the core cases, that commit's share of all others, and the cases for what the commits up
#              to it have changed
#
# A commit's selection depends only on the repository, so that anybody can repeat it. It takes a bounded
# time, and any SHARES consecutive commits together select every case but those in slow-cases.txt.
set -euo pipefail
shopt -s inherit_errexit
export LC_ALL=C

SHARES=10
# How many commits count as the last ones.
COMMITS=10
# The most that a commit selects, in the seconds of durations.txt. Six cases run at a time.
BUDGET=3600
# The duration of a case that durations.txt lacks.
DEFAULT_SECONDS=60

cd "$(dirname "$0")"
entries() { grep -vE '^(#|$)' "$1"; } # FILE
usage() { echo "$*" >&2; exit 2; }

declare -A seconds is_slow is_selected
for file in cases/*/*.sh; do
  name=${file#cases/}
  seconds[${name%.sh}]=$DEFAULT_SECONDS
done
for list in core-cases.txt slow-cases.txt durations.txt; do
  while read -r name duration; do
    [[ -v seconds[$name] ]] || usage "$list lists $name, which does not exist"
    [[ $list != slow-cases.txt ]] || is_slow[$name]=yes
    [[ $list != durations.txt ]] || seconds[$name]=$duration
  done < <(entries $list)
done
for directory in cases/*/; do
  subject=$(basename "$directory")
  grep -q "^$subject " subjects.txt || usage "subjects.txt lacks the subject $subject"
done

longest_first() { # NAME...
  local name
  for name; do echo "${seconds[$name]} $name"; done | sort -k 1,1nr -k 2 | cut -d' ' -f2
}

total=0 added=()
add() { # NAME
  [[ ! -v is_selected[$1] ]] || return 0
  is_selected[$1]=yes
  total=$((total + seconds[$1]))
  added+=("$1")
}

# Lists the cases that were added since the last call.
explain() { # REASON
  ((${#added[@]} == 0)) || echo "$1: ${added[*]}" | fold -sw 120 >&2
  added=()
}

# Dealing the cases out by length gives the shares about the same duration.
add_share() { # INDEX
  local name position=0
  for name in $(longest_first "${!seconds[@]}"); do
    if [[ -v is_slow[$name] ]] || grep -qxF "$name" core-cases.txt; then continue; fi
    ((position++ % SHARES != $1)) || add "$name"
  done
}

# Prints the cases that a commit has changed, and then those of the subjects whose files it has changed.
cases_of() { # COMMIT
  local files subject paths path
  files=$(git -C ../.. show --format= --name-only --first-parent "$1")
  sed -n 's|^tests/lab/cases/\(.*\)\.sh$|\1|p' <<<"$files"

  while read -r subject paths; do
    for path in $paths; do
      if grep -q "^$path" <<<"$files"; then printf '%s\n' "${!seconds[@]}" | grep "^$subject/"; fi
    done
  done < <(entries subjects.txt) | sort -u | shuffled "$1"
}

# Orders lines by a commit's ID, so that the budget does not always leave out the same ones.
shuffled() { sort -R --random-source=<(yes "$1"); } # COMMIT

add_changed() { # COMMIT
  local commit names name
  local -A is_omitted=()
  for commit in $(git rev-list --first-parent --max-count $COMMITS "$1"); do
    names=$(cases_of "$commit")
    for name in $names; do
      [[ -v seconds[$name] && ! -v is_selected[$name] ]] || continue
      if [[ -v is_slow[$name] ]] || ((total + seconds[$name] > BUDGET)); then
        is_omitted[$name]=yes
      else
        add "$name"
      fi
    done
    explain "changed by ${commit:0:8}"
  done

  ((${#is_omitted[@]} == 0)) ||
    echo "left out for lack of time: ${#is_omitted[@]} more cases of the changed subjects" \
      "$(printf '%s\n' "${!is_omitted[@]}" | cut -d/ -f1 | sort -u | xargs)" | fold -sw 120 >&2
}

case ${CASES:-all} in
  all) for name in "${!seconds[@]}"; do add "$name"; done ;;
  core) for name in $(entries core-cases.txt); do add "$name"; done ;;
  *)
    commit=$(git rev-parse --quiet --verify "$CASES^{commit}") ||
      usage "expected CASES=all, CASES=core or a commit, got '$CASES'"
    share=$(($(git rev-list --count "$commit") % SHARES))

    for name in $(entries core-cases.txt); do add "$name"; done
    explain core
    add_share $share
    explain "share $((share + 1)) of $SHARES"
    add_changed "$commit"
    echo "selected ${#is_selected[@]} of ${#seconds[@]} cases; CASES=${commit:0:8} repeats that, and CASES=all selects all" >&2
    ;;
esac
longest_first "${!is_selected[@]}"
