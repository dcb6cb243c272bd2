# Runs the commands in README.md verbatim. The caller must define `typed N COMMAND`, which runs a
# command on host N.
# shellcheck shell=bash

# Prints each command of a section as PROMPT<TAB>COMMAND. Commands without a prompt run on every
# host.
readme_commands() { # HEADING
  sed -n "/^##* $1\$/,/^##/p" "$REPO/README.md" | sed -n 's/^    //p' | sed -e ':a' -e '/\\$/{N;s/\\\n *//;ba}' |
    sed -E -e 's/^([a-z0-9-]+)# +/\1\t/' -e '/\t/!s/^/every-node\t/'
}

readme_hosts() { # PROMPT
  case $1 in every-node) echo 1 2 ;; manager) echo 1 ;; worker) echo 2 ;; host*) echo "${1#host}" ;; *) fail "unknown prompt: $1" ;; esac
}

readme_follow() { # HEADING: runs the section and prints the last command's output
  local prompt command number output=
  while IFS=$'\t' read -r prompt command; do
    for number in $(readme_hosts "$prompt"); do
      printf 'host%s# %s\n' "$number" "$command" >&2
      output=$(typed "$number" "$command" </dev/null) || fail "host$number# $command"
    done
  done < <(readme_commands "$1")
  echo "$output"
}
