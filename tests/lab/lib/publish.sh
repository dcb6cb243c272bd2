# Helpers for the cases of published ports. Source after hosts.sh.
# shellcheck shell=bash
. "$LIB/launch.sh"
. "$LIB/services.sh"

PUBLISH=works.weave.publish
CLIENT=203.0.113.7 CLIENT6=2001:db8::7
# The timeout of an attempt that must succeed, in seconds. It leaves room for a busy machine, but not
# for TCP to retransmit through an outage.
STABLE_WAIT=5
OUTSIDE=weave-lab-$LAB-outside

outside() { ip netns exec "$OUTSIDE" "$@"; }

# Adds a client behind the lab's switch, which becomes a router. Host N also gets fd77::N.
outside_up() {
  local number
  outside_down
  trap outside_down EXIT
  ip netns add "$OUTSIDE"
  router sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1 net.ipv6.conf.default.accept_dad=0
  router ip -batch - <<END
link add client type veth peer name eth0 netns $OUTSIDE
link set client up
address add 203.0.113.1/24 dev client
address add 2001:db8::1/64 dev client nodad
address add fd77::254/64 dev br0 nodad
END
  outside ip -batch - <<END
link set lo up
link set eth0 up
address add $CLIENT/24 dev eth0
address add $CLIENT6/64 dev eth0 nodad
route add default via 203.0.113.1
route add ::/0 via 2001:db8::1
END
  for number in $(host_numbers); do
    on "$number" sh -ec "ip address add fd77::$number/64 dev eth0 nodad; ip route add ::/0 via fd77::254"
  done
}

outside_down() {
  [[ -e /run/netns/$OUTSIDE ]] || return 0
  ip netns pids "$OUTSIDE" | xargs -r kill 2>/dev/null || true
  ip netns del "$OUTSIDE"
}

# Runs clients/published.py. WHERE is `outside`, `on N` or `inside N CONTAINER`.
probe() { # WHERE... 'ARGUMENTS'
  local arguments
  read -ra arguments <<<"${*: -1}"
  # shellcheck disable=SC2153 # hosts.sh sets CLIENTS.
  "${@:1:$#-1}" /usr/bin/python3 -SI "$CLIENTS/published.py" "${arguments[@]}"
}

# Starts a server that responds with NAME and the client's address.
serve() { # NAME PORT WHERE...
  probe "${@:3}" "serve $1 $2" >/dev/null 2>&1 &
  wait_for 5 is_serving "${@:2}"
}
is_serving() { "${@:2}" ss -Hltn "sport = $1" | matches .; } # PORT WHERE...

# Starts a container with that server on port 80.
backend() { # N NAME NETWORK [ARGS...]
  run "$@"
  serve "$2" 80 inside "$1" "$2"
}

responds() { # PATTERN WHERE... 'ARGUMENTS'
  local output
  output=$(probe "${@:2}") || return
  echo "$output"
  # shellcheck disable=SC2053 # The pattern is a glob.
  [[ $output == $1 ]]
}

# Waits for the response, and asserts that the next attempts get it too: with a dead backend among
# the live ones, some attempt would succeed.
assert_response() { # as for responds
  local output
  wait_for 10 responds "$@"
  for _ in 1 2 3 4; do
    output=$(responds "${@:1:$#-1}" "${*: -1} wait=$STABLE_WAIT") || fail "got '$output' after the expected response: $*"
  done
}

# The same after a fault.
assert_response_again() { # as for responds
  wait_for 10 responds "$@"
  stays $STABLE_SECONDS responds "${@:1:$#-1}" "${*: -1} wait=$STABLE_WAIT"
}

# A single attempt, because it must never succeed.
assert_no_response() { # WHERE... 'ARGUMENTS'
  assert_eq "$(probe "${@:1:$#-1}" "${*: -1} wait=1")" 'timed out' "response to $*"
}

# Engines before 27 leave IPv6 to the administrator's firewall.
has_ip6tables() { on "$1" ip6tables -S DOCKER-USER >/dev/null 2>&1; } # N

interfaces() { inside "$1" "$2" ip -o link show | awk -F'[:@] ?' '$2 != "lo" {print $2}' | xargs; } # N CONTAINER

lists_port() { weave "$1" status ports | tr -s ' ' | matches -xF -- "$2"; } # N LINE

# Succeeds if host N has nothing of a gateway.
has_no_gateway() { # N
  local found
  found=$(on "$1" sh -c 'ip -o link show; ip netns list; nft list tables; docker network ls
    [ ! -e /run/netns/weave ] || { ip -n weave -o link show; ip netns exec weave nft list tables; }') || return 1
  ! grep -E 'weave-gw|weave_uplink|weave-publish|weave-sources|weave-routed|: (vg[0-9]|vpgw-|vethw(-|gw-))' <<<"$found"
}
