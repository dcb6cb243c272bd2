#!/usr/bin/env bash
# Prints the cases that CASES selects in the order in which to start them, each as NAME SECONDS REASON.
#
#   all        every case
#   core       those in core-cases.txt
#   a commit   the core cases, that commit's share of all others, and the cases for what the commits up to
#              it have changed. All but the first few of those have the reason `further`, and come last.
#
# A commit's selection depends only on the repository, so that anybody can repeat it. Any SHARES
# consecutive commits with the same cases and durations together select all but those in slow-cases.txt.
set -euo pipefail
shopt -s inherit_errexit
export LC_ALL=C

SHARES=48
# How many commits count as the last ones.
COMMITS=10
# How many cases of the changed subjects run whatever the time.
CHANGED=5
# The duration of a case that durations.txt lacks.
DEFAULT_SECONDS=60

cd "$(dirname "$0")"
entries() { grep -vE '^(#|$)' "$1"; } # FILE
usage() { echo "$*" >&2; exit 2; }

declare -A seconds is_slow reason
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

is_core() { grep -qxF "$1" core-cases.txt; } # NAME

longest_first() { # NAME...
  local name
  for name; do echo "${seconds[$name]} $name"; done | sort -k 1,1nr -k 2 | cut -d' ' -f2
}

add() { # REASON NAME...
  local name
  for name in "${@:2}"; do echo "$name ${seconds[$name]} $1"; done
}

# Dealing the cases out by length gives the shares about the same duration.
share() { # INDEX
  local name position=0
  for name in $(longest_first "${!seconds[@]}"); do
    if [[ -v is_slow[$name] ]] || is_core "$name"; then continue; fi
    ((position++ % SHARES != $1)) || echo "$name"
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

# Orders lines by a commit's ID, so that a lack of time does not always leave out the same ones.
shuffled() { sort -R --random-source=<(yes "$1"); } # COMMIT

# Prints the cases for the last commits, newest first, without those that are selected anyway.
changed() { # COMMIT
  local commit names name
  for commit in $(git rev-list --first-parent --max-count $COMMITS "$1"); do
    names=$(cases_of "$commit")
    for name in $names; do
      [[ ! -v seconds[$name] || -v is_slow[$name] || -v reason[$name] ]] || echo "$name"
    done
  done | awk '!seen[$0]++'
}

mapfile -t core < <(entries core-cases.txt)
case ${CASES:-all} in
  all) mapfile -t names < <(longest_first "${!seconds[@]}") && add all "${names[@]}" ;;
  core) mapfile -t names < <(longest_first "${core[@]}") && add core "${names[@]}" ;;
  *)
    commit=$(git rev-parse --quiet --verify "$CASES^{commit}") ||
      usage "expected CASES=all, CASES=core or a commit, got '$CASES'"
    for name in "${core[@]}"; do reason[$name]=core; done
    for name in $(share $(($(git rev-list --count "$commit") % SHARES))); do reason[$name]=share; done
    list=$(changed "$commit")
    mapfile -t names < <(printf %s "$list")
    for name in "${names[@]:0:CHANGED}"; do reason[$name]=changed; done

    for name in $(longest_first "${!reason[@]}"); do add "${reason[$name]}" "$name"; done
    add further "${names[@]:CHANGED}"
    ;;
esac
