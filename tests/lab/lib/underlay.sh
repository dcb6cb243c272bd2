# Runs daemons without Docker in network namespaces joined by faulty links. Source after hosts.sh.
# Hosts are named by letter, and the `middle` namespace is the network between them.
# shellcheck shell=bash

STATE=$(mktemp -d)
processes=()
declare -A daemon_pids=()
trap 'underlay_down' EXIT

# Stops all processes, records the daemons' crashes, and deletes the namespaces.
underlay_down() {
  local name
  for name in "${!daemon_pids[@]}"; do
    kill "${daemon_pids[$name]}" 2>/dev/null || echo "$name: the daemon has exited early" >>"$CRASHES"
  done
  for name in "${!daemon_pids[@]}"; do
    wait "${daemon_pids[$name]}" || echo "$name: exit code $? from the daemon" >>"$CRASHES"
    crashes_in_log <"$STATE/$name.log" | sed "s/^/$name: /" >>"$CRASHES"
  done

  kill "${processes[@]}" 2>/dev/null || true
  wait 2>/dev/null || true
  for name in "$STATE"/*/run/netns/weave; do umount -l "$name" 2>/dev/null || true; done
  for name in $(ip netns list | awk -v lab="under-$LAB-" 'index($1, lab) == 1 {print $1}'); do ip netns del "$name"; done
  rm -rf "$STATE"
  processes=() daemon_pids=()
}

# Runs a command in a namespace that `place` has created.
in_place() { ip netns exec "under-$LAB-$1" "${@:2}" || record_abort $? "$@"; } # HOST CMD...

background() { # HOST CMD...: a process that ends with the case
  ip netns exec "under-$LAB-$1" "${@:2}" >"$STATE/background" 2>&1 &
  processes+=($!)
}

place() { # HOST: a namespace
  ip netns add "under-$LAB-$1"
  in_place "$1" ip link set lo up
}

cable() { # HOST INTERFACE ADDRESS/BITS HOST INTERFACE [ADDRESS/BITS]
  ip link add "$2" netns "under-$LAB-$1" type veth peer name "$5" netns "under-$LAB-$4"
  in_place "$1" ip addr add "$3" dev "$2"
  [[ -z ${6:-} ]] || in_place "$4" ip addr add "$6" dev "$5"
  in_place "$1" ip link set dev "$2" up
  in_place "$4" ip link set dev "$5" up
}

# Creates hosts a and b at 100.64.0.1 and .2. Their veth peers in `middle` are named a and b.
two_hosts() {
  place middle
  place a
  place b
  cable a eth0 100.64.0.1/24 middle a
  cable b eth0 100.64.0.2/24 middle b
}

# Creates a host at 10.0.N.2, behind a router at 198.51.100.N whose veth peer in `middle` has the
# host's name.
behind_nat() { # HOST N KIND-OF-MASQUERADING
  place "$1"
  place "router-$1"
  cable "router-$1" wan "198.51.100.$2/24" middle "$1"
  cable "$1" eth0 "10.0.$2.2/24" "router-$1" lan "10.0.$2.1/24"
  in_place "$1" ip route add default via "10.0.$2.1"
  in_place "router-$1" sysctl -qw net.ipv4.ip_forward=1
  # Drop unsolicited packets, like a home router (tests/findings/nat_port_after_unsolicited_packet.sh).
  in_place "router-$1" nft "add table ip n; add chain ip n p { type nat hook postrouting priority 100; }
    add rule ip n p oif wan masquerade $3
    add chain ip n i { type filter hook input priority 0; }; add rule ip n i iif wan ct state new drop"
}

bridged() { # INTERFACE...: in `middle`
  local interface
  in_place middle ip link add way type bridge
  in_place middle ip link set way up
  for interface in "$@"; do in_place middle ip link set dev "$interface" master way; done
}

# Starts a daemon on each host, with ADDRESSES as peers and the given settings.
daemons() { # HOSTS ADDRESSES [K=V...]
  local host
  for host in $1; do
    mkdir -p "$STATE/$host"/{run/docker/plugins,var/lib}
    ip netns exec "under-$LAB-$host" env -i "PATH=$PATH" "${@:3}" "WEAVE_HOST_ROOT=$STATE/$host" \
      "$BUNDLE/rootfs/weave" daemon --no-dns --nickname "$host" $2 >"$STATE/$host.log" 2>&1 &
    daemon_pids[$host]=$!
  done
}

daemon() { in_place "$1" env "WEAVE_HOST_ROOT=$STATE/$1" timeout 60 "$BUNDLE/rootfs/weave" "${@:2}"; } # HOST ARGS...

expose() { # HOST ADDRESS/BITS: on the network
  wait_for 20 daemon "$1" expose "$2"
}

# Prints the transport from host a to another host, and the reason for it.
transport_to() { in_place a curl -sf --max-time 5 http://127.0.0.1:6782/report | jq -r ".transports[] | select(.nickname == \"$1\") | .transport + \" \" + .reason"; }
takes() { [[ $(transport_to "$1") == "$2"* ]]; } # HOST TRANSPORT REASON

pings() { in_place a ping -n -c 1 -W 2 "$@" >/dev/null; }

# Checks small packets, large packets and streams in both directions between hosts a and b.
assert_traffic_passes() { # ADDRESS-OF-B
  local way
  wait_for 30 pings "$1"
  # The first attempt may get "packet too big". Later ones are fragmented.
  wait_for 20 pings -s 8000 "$1"
  wait_for 20 pings -s 8000 -M dont "$1"
  background b iperf3 -s
  for way in '' -R; do
    wait_for 40 in_place a timeout 15 iperf3 -c "$1" -n 1M $way
  done
}
