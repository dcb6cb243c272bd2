# Helpers for the IPAM cases. Source after hosts.sh.
# shellcheck shell=bash

# Creates a network that uses the plugin's IPAM on hosts 1 to N.
ipam_network() { # N NAME [ARGS...]
  local number
  for ((number = 1; number <= $1; number++)); do
    network "$number" "$2" --ipam-driver "$PLUGIN" "${@:3}"
  done
}

ipam() { report "$1" | jq -c "$2 // empty" --raw-output; } # N JQ: of host N's report

# Prints how many addresses of the main range host N owns, according to host M.
owned() { # M N
  ipam "$1" ".ipam.subnets[0].peers[] | select(.nickname == \"host$2\") | .owned_addresses"
}

owns_something() { [[ $(owned "$1" "$2") -gt 0 ]]; }
owns_nothing() { local has; has=$(owned "$1" "$2") && [[ ${has:-0} == 0 ]]; }

ring() { ipam "$1" .ipam.ring; }
has_ring() { [[ -n $(ring "$1") ]]; }

# Succeeds if, according to host N, the whole main range has reachable owners.
nothing_lost() { # N
  [[ $(report "$1" | jq '.ipam.subnets[0] | .unreachable_addresses + .unaccounted_addresses') == 0 ]]
}

# Succeeds if host N responds, and does not list host M as reachable.
has_lost() { omits true ipam "$1" ".mesh.peers[] | select(.nickname == \"host$2\").reachable"; } # N M

conflicts_contain() { # N WORDS
  ipam "$1" '.ipam.conflicts[]' | matches -iF -- "$2"
}

no_conflicts() { prints '' ipam "$1" '.ipam.conflicts[]'; }

# Prints the address and prefix length as seen inside the container.
own_address() { # N CONTAINER
  d "$1" exec "$2" /usr/bin/ip -o -4 addr show | awk '$2 == "eth0" {print $4}'
}

subnet() { # N NETWORK [INDEX]
  d "$1" network inspect -f "{{(index .IPAM.Config ${3:-0}).Subnet}}" "$2"
}

# Starts COUNT containers in sequence, and prints HOST ADDRESS for each.
run_many() { # N PREFIX NETWORK COUNT
  local nth
  for ((nth = 1; nth <= $4; nth++)); do
    run "$1" "$2$nth" "$3"
    echo "host$1 $(address "$1" "$2$nth" "$3")"
  done
}

# Prints HOST ADDRESS for each container on a network, on hosts 1 to N.
all_addresses() { # N NETWORK
  local number id
  for ((number = 1; number <= $1; number++)); do
    for id in $(d $number ps -q -f network="$2"); do echo "host$number $(address $number "$id" "$2")"; done
  done
}

# Asserts that FILE has COUNT lines of HOST ADDRESS, all with distinct addresses.
assert_unique() { # FILE COUNT
  assert_eq "$(awk 'NF == 2 {print $2}' "$1" | wc -l)" "$2" "addresses granted"
  local twice
  twice=$(awk '{print $2}' "$1" | sort | uniq -d)
  [[ -z $twice ]] || fail "$(wc -l <<<"$twice") addresses allocated twice, for example $(awk -v one="${twice%%$'\n'*}" '$2 == one' "$1" | paste -sd ' ')"
}

# Calls an IPAM driver method on the plugin socket.
call() { # N METHOD JSON
  on "$1" sh -c 'curl -s --max-time 10 --unix-socket /run/docker/plugins/*/weave.sock -d "$2" "http://plugin/IpamDriver.$1"' - "$2" "$3"
}

# The plugin's supervisor restarts a daemon that has crashed.
daemon_responds() { status "$1" >/dev/null; }

# Prints the directory that is /var/lib on host N, even while that is off.
disk_of() { echo "${WEAVE_LAB_STATE:-/var/lib/weave-lab}/$LAB/host$1/lib"; } # N
