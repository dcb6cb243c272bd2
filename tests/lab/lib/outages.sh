# Helpers for the cases about outages. Source after hosts.sh.
# shellcheck shell=bash

has_metric() { on "$1" curl -sf --max-time 60 http://127.0.0.1:6782/metrics | matches -E -- "$2"; } # N REGEX

# Whether the first warning of host N contains the text.
warns_first() { weave "$1" status | sed -n 2p | matches -F -- "$2"; } # N TEXT

# Whether the status of host N has this row, apart from its spacing.
has_row() { weave "$1" status | tr -s ' ' | matches -xE -- "$2"; } # N REGEX

is_quiet() { # N...: no warning but that about the password
  local number
  for number; do prints '' unexpected_warnings "$number" || return; done
}
