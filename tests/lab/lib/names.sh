# Helpers for the weaveDNS cases.
# shellcheck shell=bash
. "$(dirname "${BASH_SOURCE[0]}")/hosts.sh"

# The address that serve_external_names gives every name.
EXTERNAL=203.0.113.7

# Runs the DNS server in the hosts' resolv.conf, until the case ends.
serve_external_names() {
  ip netns exec "weave-lab-$LAB" python3 "$CLIENTS/dns.py" serve $UNDERLAY.254 2>"$WORK/dns-upstream" &
  upstream=$!
  trap 'kill $upstream 2>/dev/null || true' EXIT
  wait_for 5 on 1 python3 -S "$CLIENTS/dns.py" ask $UNDERLAY.254 example.org A tcp
}

in_container() { on "$1" nsenter -t "$(container_pid "$1" "$2")" -n "${@:3}"; } # N CONTAINER CMD...

# Prints the listen address of host N's DNS server.
dns_server() { report "$1" | jq -r '.dns.listening // empty' | cut -d: -f1; }
dns_serves() { [[ -n $(dns_server "$1") ]]; }

dns_up() { # N [K=V...]: hosts with the weaveDNS server
  mesh_up "$1" WEAVE_DNS=true "${@:2}"
  local number
  for ((number = 1; number <= $1; number++)); do wait_for 10 dns_serves "$number"; done
}

dns_run() { # N NAME NETWORK [ARGS...]: a container that queries the server
  local arguments
  arguments=$(weave "$1" dns-args) || return 1
  run "$1" "$2" "$3" $arguments "${@:4}"
}

dns_query() { # N NAME [TYPE...]: as host N itself
  on "$1" timeout 60 python3 -S "$CLIENTS/dns.py" ask "$(dns_server "$1")" "${@:2}"
}

dns_query_in() { # N CONTAINER NAME [TYPE...]: from the container, bypassing Docker's DNS
  in_container "$1" "$2" timeout 60 python3 -S "$CLIENTS/dns.py" ask "$(dns_server "$1")" "${@:3}"
}

# Asserts that a query of clients/dns.py fails on the network, and not for another reason.
assert_unanswered() { # CMD...
  local output
  if output=$("$@" 2>&1); then fail "expected no response to $*, got: $output"; fi
  [[ $output =~ 'timed out'|'Connection '(closed|refused|reset)|'No route to host' ]] || fail "$*: $output"
}

# Resolves a name inside the container, and prints all addresses on one line.
resolves() { # N CONTAINER NAME
  lookup "$@" | paste -sd' '
}

# Prints the response to a reverse lookup from the container.
reverse_in() { # N CONTAINER SERVER ADDRESS [tcp]
  local name
  name=$(python3 -Sc 'import ipaddress, sys; print(ipaddress.ip_address(sys.argv[1]).reverse_pointer)' "$4")
  in_container "$1" "$2" env TIMEOUT=20 python3 -S "$CLIENTS/dns.py" ask "$3" "$name" PTR "${@:5}"
}
