#!/usr/bin/env bash
# On a trusted subnet, the transport falls back from VXLAN to the tunnel and then to a relay as ports
# are blocked, and recovers afterwards. Each change appears in the status and the log.
. "$(dirname "$0")/../../lib/hosts.sh"
trust_underlay

mesh_up 3
local_network 3 web 10.40
for number in 1 2 3; do run $number c$number web; done
there=$(address 2 c2 web)

block_in() { # N PORT: only inbound from host 2
  on "$1" nft "add table inet block; add chain inet block in { type filter hook input priority -300; }"
  on "$1" nft "add rule inet block in ip saddr $UNDERLAY.2 udp dport $2 drop"
}
block() { # N PORT: to and from host 2
  block_in "$1" "$2"
  on "$1" nft "add chain inet block out { type filter hook output priority -300; }; add rule inet block out ip daddr $UNDERLAY.2 udp dport $2 drop"
}
unblock() { on "$1" nft delete table inet block; }
both_use_transport() { uses_transport 1 2 "$1" && uses_transport 2 1 "$1"; }
# Check which device actually carries the frames.
device_of() { # N MAC: prints the kind of bridge port for this MAC
  on "$1" bridge -n weave fdb show | awk -v mac="$2" '$1 == mac && /master/ && !/self/ {print substr($3, 1, 2)}' | sort -u
}
mac=$(d 2 exec c2 cat "/sys/class/net/$(interface 2 c2 "$there")/address")
# Each step only considers the log lines written since it began.
choices() { lab log "$1" | grep 'transport chosen.*host'"$2" || true; } # N M
begins() { for number in 1 2; do seen[number]=$(choices $number $((3 - number)) | wc -l); done; }
logged() { # TRANSPORT REASON: the latest choice that both hosts logged in this step
  local number lines
  for number in 1 2; do
    lines=$(choices $number $((3 - number)) | tail -n "+$((seen[number] + 1))")
    tail -n 1 <<<"$lines" | grep "transport=.*$1" | matches -F "$2" || { echo "host$number: $lines"; return 1; }
  done
}
seen=([1]=0 [2]=0)

wait_for 10 both_use_transport vxlan
wait_for 5 reaches 1 c1 "$there"
wait_for 5 logged vxlan 'both hosts trust the subnet'
assert_eq "$(device_of 1 "$mac")" vx "port of c2 on host1"

changes() { # SECONDS TRANSPORT REASON CMD...: after the command, on both hosts
  local begin took
  begins
  "${@:4}"
  begin=$(limit_ms)
  wait_for "$1" both_use_transport "$2 $3"
  wait_for "$1" reaches 1 c1 "$there"
  took=$(($(limit_ms) - begin))
  echo "$2 after $took ms: $(transport 1 2)"
  wait_for 2 logged "$2" "$3"
  for number in 1 2; do
    grep "host$((3 - number)) " <<<"$(weave $number status connections)" | grep "$2 " | matches -F "$3" ||
      fail "status of host$number: $(weave $number status connections)"
  done
}

changes 8 tunnel 'no response on UDP 6784' block 1 6784
assert_eq "$(device_of 1 "$mac")" vu "port of c2 on host1"
wait_for 5 uses_transport 1 3 vxlan
changes 15 tunnel 'traffic is relayed via' block 1 6783
reaches 2 c2 "$(address 1 c1 web)"
d 2 exec -d c2 iperf3 -s
wait_for 5 d 1 exec c1 iperf3 -c "$there" -n 1K
transfer 1 c1 "$there" -n 20M >/dev/null

changes 15 vxlan 'both hosts trust the subnet' unblock 1
assert_eq "$(device_of 1 "$mac")" vx "port of c2 on host1"

# If only one direction is blocked, both hosts switch.
changes 8 tunnel 'no response on UDP 6784' block_in 1 6784
assert_eq "$(device_of 1 "$mac")" vu "port of c2 on host1"
reaches 2 c2 "$(address 1 c1 web)"
changes 15 vxlan 'both hosts trust the subnet' unblock 1
# Host 3 still uses VXLAN.
for number in 1 2; do wait_for 5 uses_transport 3 $number vxlan; done
