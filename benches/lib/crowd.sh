# Connects simulated hosts (benches/crowd) to a lab. Source this from the top of the repository.
# shellcheck shell=bash

if [[ -z ${CROWD:-} ]]; then
  CROWD=$(cargo test --locked --profile gate --no-run --bench crowd --message-format=json 2>/dev/null |
    jq -r 'select(.target.name == "crowd").executable // empty')
  [[ -n $CROWD ]] || { echo 'benches/crowd cannot be built: see `cargo test --no-run --bench crowd`' >&2; exit 1; }
  export CROWD
fi

# Starts the hosts behind one router, and sets `ready` to the seconds that they took to converge.
crowd_start() { # DIRECTORY HOSTS CONTAINERS [OPTIONS...]
  local switch=weave-lab-$LAB peers=weave-lab-$LAB-peers
  ip netns add "$peers"
  ip -n "$switch" link add peers type veth peer name eth0 netns "$peers"
  ip -n "$switch" link set peers master br0 up
  ip -n "$peers" link set lo up
  ip -n "$peers" link set eth0 up
  ip -n "$peers" addr add 192.168.77.20/24 dev eth0
  ip -n "$peers" route add local 192.168.80.0/20 dev lo
  rm -f "$1/in" "$1/out"
  mkfifo "$1/in" "$1/out"
  ip netns exec "$peers" "$CROWD" 192.168.80.1 "${@:2}" <"$1/in" >"$1/out" 2>"$1/log" &
  crowd_pid=$!
  exec {to}>"$1/in" {from}<"$1/out"
  read -r _ ready <&"$from" || { cat "$1/log" >&2; exit 1; }
}

crowd_route() { on "$1" ip route add 192.168.80.0/20 via 192.168.77.20; } # N

# Sends a command to the simulation, and sets `answer`.
ask() { echo "$*" >&"$to"; read -r answer <&"$from"; }

crowd_stop() {
  [[ -z ${crowd_pid:-} ]] || kill "$crowd_pid" 2>/dev/null || true
  crowd_pid=
  ip netns del "weave-lab-$LAB-peers" 2>/dev/null || true
}
