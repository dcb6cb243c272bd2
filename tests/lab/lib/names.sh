# Helpers for the weaveDNS cases.
# shellcheck shell=bash
. "$(dirname "${BASH_SOURCE[0]}")/hosts.sh"

# Prints the listen address of host N's DNS server.
dns_server() { report "$1" | jq -r '.dns.listening // empty' | cut -d: -f1; }
dns_serves() { [[ -n $(dns_server "$1") ]]; }

dns_up() { # N [K=V...]: hosts with weaveDNS
  mesh_up "$1" WEAVE_DNS=true "${@:2}"
  local number
  for ((number = 1; number <= $1; number++)); do wait_for 10 dns_serves "$number"; done
}

dns_run() { # N NAME NETWORK [ARGS...]: a container that uses weaveDNS
  local arguments
  arguments=$(weave "$1" dns-args) || return 1
  run "$1" "$2" "$3" $arguments "${@:4}"
}

dns_query() { # N NAME [TYPE...]: as host N itself
  on "$1" timeout 60 python3 -S "$CLIENTS/dns.py" ask "$(dns_server "$1")" "${@:2}"
}

dns_query_in() { # N CONTAINER NAME [TYPE...]: from the container, bypassing Docker's DNS
  on "$1" nsenter -t "$(container_pid "$1" "$2")" -n timeout 60 python3 -S "$CLIENTS/dns.py" ask "$(dns_server "$1")" "${@:3}"
}

prints() { # EXPECTED CMD...
  local output
  output=$("${@:2}") || return 1
  [[ $output == "$1" ]] || { echo "expected '$1', got '$output'"; return 1; }
}

# Resolves a name inside the container, and prints all addresses on one line.
resolves() { # N CONTAINER NAME
  lookup "$@" | paste -sd' '
}
