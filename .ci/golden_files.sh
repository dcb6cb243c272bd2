#!/usr/bin/env bash
# Fails unless each capture, each layout and each line of wire.txt is in the work tree exactly as it was first
# committed, counting from FIRST. See tests/golden/README.md.
set -euo pipefail
shopt -s inherit_errexit

# The first commit whose formats are promised. Unlike PREVIOUS_RELEASE, it never moves.
FIRST=0c15458a
STATE=tests/golden/state
FORMATS=tests/golden/formats
WIRE=tests/golden/wire.txt

cd "$(dirname "$0")/.."
if [[ $(git rev-parse --is-shallow-repository) == true ]]; then
  echo 'Cannot check the golden files in a shallow clone, which lacks their history: run git fetch --unshallow' >&2
  exit 1
fi
if ! git merge-base --is-ancestor $FIRST HEAD; then
  echo "Cannot check the golden files, because $FIRST is not in this branch's history: rebase the branch onto main" >&2
  exit 1
fi

# Prints how a capture or a layout in the work tree differs from that in a commit.
capture_changes() { # COMMIT CAPTURE
  local pinned file
  pinned=$(git ls-tree -r --name-only "$1" -- "$2")
  while read -r file; do
    if [[ ! -e $file ]]; then
      echo "$file was removed"
    elif ! git cat-file blob "$1:$file" | cmp -s - "$file"; then
      echo "$file was changed"
    fi
  done <<<"$pinned"

  [[ -e $2 ]] || return 0
  find "$2" ! -type d | while read -r file; do
    grep -qxF -- "$file" <<<"$pinned" || echo "$file was added to an existing capture"
  done
}

state_changes() { # COMMIT...
  local commit captures capture
  local -A is_checked=()
  for commit in "$@"; do
    captures=$(git ls-tree --name-only "$commit" -- $STATE/ $FORMATS/)
    for capture in $captures; do
      [[ -v is_checked[$capture] ]] || capture_changes "$commit" "$capture"
      is_checked[$capture]=yes
    done
  done
}

wire_changes() { # COMMIT...
  local commit
  for commit in "$@"; do
    # A commit that has deleted the file pins nothing.
    git ls-tree --object-only "$commit" -- $WIRE | xargs -r git cat-file blob
  done | awk 'NR == FNR { if (!($1 in pinned)) pinned[$1] = $0; next }
    $1 in pinned { is_present[$1] = 1; if ($0 != pinned[$1]) print FILENAME ": the line " $1 " was changed" }
    END { for (name in pinned) if (!(name in is_present)) print FILENAME ": the line " name " was removed" }' - $WIRE
}

later=$(git rev-list --full-history --topo-order --reverse $FIRST..HEAD -- $STATE $FORMATS $WIRE)
mapfile -t commits <<<"$FIRST${later:+$'\n'$later}"
changes=$(state_changes "${commits[@]}"; wire_changes "${commits[@]}")
if [[ -n $changes ]]; then
  echo "$changes" >&2
  echo 'Golden files must not change: restore them, and add a new capture, format or line instead.' >&2
  exit 1
fi
