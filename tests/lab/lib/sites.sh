# Further links between the lab's hosts. The lab's switch becomes their router. Source after hosts.sh.
# shellcheck shell=bash

sites_up() { # N
  lab_up "$1"
  router sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1
}

switch() { router sh -ec "ip link add $1 up type bridge mcast_snooping 0; ${2:+ip address add $2 dev $1}"; } # NAME [ADDRESS]

# Gives host N another interface. The router's end is called INTERFACE-N.
wire() { # N INTERFACE SWITCH [ADDRESS]
  router ip link add "$2-$1" up ${3:+master "$3"} type veth peer name "$2" netns "$(<"$RUN/host$1/pid")"
  on "$1" sh -ec "ip link set $2 up; ${4:+ip address add $4 dev $2}"
}

# Removes the further interfaces, which would count as leaked.
unwire() {
  local name
  for name in $(router ip -br link | awk -F '[@ ]' '$1 ~ /-[0-9]+$/ {print $1}'); do router ip link delete "$name"; done
}

# Starts the containers c1 and c2, which keep sending the marker of vpn.sh to each other.
talkers_up() {
  local number
  for number in 1 2; do
    wait_for 15 has_weave_network $number
    run $number c$number weave
  done
  there=$(address 2 c2 weave)
  keep_sending_secrets 1 c1 "$there"
  keep_sending_secrets 2 c2 "$(address 1 c1 weave)"
}

# Waits until hosts 1 and 2 use VXLAN to these addresses, without a warning about the path.
assert_vxlan() { # ADDRESS-OF-1 ADDRESS-OF-2
  wait_for 30 shows_path 1 2 'direct, VXLAN' "$2"
  wait_for 30 shows_path 2 1 'direct, VXLAN' "$1"
  wait_for 10 has_no_warning 1 path-off-network
  wait_for 10 has_no_warning 2 path-off-network
  wait_for 10 reaches 1 c1 "$there"
}
