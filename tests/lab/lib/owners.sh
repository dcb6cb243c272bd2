# Functions for the cases about the owners of names.
# shellcheck shell=bash

# Whether a name has exactly these addresses in the container `client` on each of the hosts.
name_leads_to() { # NAME ADDRESSES N...
  local number
  for number in "${@:3}"; do
    [[ $(lookup "$number" client "$1" | xargs) == "$2" ]] || return
  done
}

is_unresolved() { # NAME N...
  local number
  for number in "${@:2}"; do d "$number" exec client sh -c "! getent ahostsv4 $1" || return; done
}

# Whether the status of host N lists this `SERVICE@HOST` as standing by.
shows_standby() { weave "$1" status | matches -E "^$2 "; } # N TARGET
