# Simulates a VM or virtual router that is nested in a container, has its own MAC and IP address,
# and moves between hosts. Source after hosts.sh.
# shellcheck shell=bash

MACHINE=52:54:00:12:34:56 MACHINE_IP=10.40.200.7

in_machine() { on "$1" nsenter --net=/run/netns/machine -- "${@:2}"; } # N CMD...

# Starts the machine inside container cN on host N, on the network `web`.
machine_starts() { # N
  local container device
  container=(on "$1" nsenter -t "$(container_pid "$1" "c$1")" -n -- ip link)
  device=$(interface "$1" "c$1" "$(address "$1" "c$1" web)")
  on "$1" ip netns add machine
  "${container[@]}" add name machine link "$device" address $MACHINE type macvlan mode bridge
  "${container[@]}" set machine netns machine
  in_machine "$1" ip addr add $MACHINE_IP/16 dev machine
  in_machine "$1" ip link set machine up
  # The ARP request is flooded to all hosts, like a gratuitous ARP.
  in_machine "$1" ping -c 1 -W 1 10.40.255.254 >/dev/null || true
}

machine_stops() { # N
  in_machine "$1" ip link del machine
  on "$1" ip netns del machine
}

# Succeeds if host N's container sees none of the traffic from container cM to the machine.
not_flooded() { # N M
  local frames=$WORK/frames pid
  : >"$frames"
  : >"$frames.log"
  on "$1" nsenter -t "$(container_pid "$1" "c$1")" -n -- \
    tcpdump -i "$(interface "$1" "c$1" "$(address "$1" "c$1" web)")" -lnn icmp >"$frames" 2>"$frames.log" &
  pid=$!
  wait_for 20 grep -q 'listening on' "$frames.log"
  d "$2" exec "c$2" ping -c 5 -i 0.2 -W 2 $MACHINE_IP >/dev/null
  # This ping to the listener marks the end of the capture.
  reaches "$2" "c$2" "$(address "$1" "c$1" web)"
  wait_for 20 grep -q "> $(address "$1" "c$1" web)" "$frames"
  on "$1" pkill -x tcpdump
  wait "$pid" || true
  ! grep -F "$MACHINE_IP" "$frames"
}

# Moves the machine from host 1 to host 2 and back. It must be reachable after each move, and its
# frames must not be flooded to other hosts.
machine_moves() {
  local number
  for number in 1 2 3; do run $number c$number web; done
  machine_starts 1
  for number in 2 3; do wait_for 30 reaches $number c$number $MACHINE_IP; done
  wait_for 60 not_flooded 2 3
  machine_stops 1
  machine_starts 2
  for number in 1 3; do wait_for 30 reaches $number c$number $MACHINE_IP; done
  wait_for 60 not_flooded 1 3
  wait_for 60 not_flooded 3 1
  machine_stops 2
  machine_starts 1
  for number in 2 3; do wait_for 30 reaches $number c$number $MACHINE_IP; done
  machine_stops 1
}
