#!/usr/bin/env bash
# A ring of six hosts with a password, each of which can only reach its two neighbours. Although
# there are two paths to every host, frames neither loop nor arrive twice, even after the ring is
# cut.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/partial_mesh.sh"

ring=([1]='6 2' [2]='1 3' [3]='2 4' [4]='3 5' [5]='4 6' [6]='5 1')
partial_mesh ring WEAVE_PASSWORD=correct-horse
listeners 6

# Status and log must show direct paths to neighbours and relayed paths to all other hosts.
has_expected_routes() {
  local number other
  for number in 1 2 3 4 5 6; do
    for other in 1 2 3 4 5 6; do
      [[ $number != "$other" ]] || continue
      if [[ " ${ring[number]} " == *" $other "* ]]; then uses_transport $number $other 'tunnel the subnet is not trusted' || return 1; continue; fi
      uses_transport $number $other 'tunnel traffic is relayed via' || return 1
      last_logged $number $other 'tunnel.*relayed via' || return 1
    done
  done
}
wait_for 20 has_expected_routes
everybody() {
  all_reach_all 1:c1:"${there[1]}" 2:c2:"${there[2]}" 3:c3:"${there[3]}" 4:c4:"${there[4]}" 5:c5:"${there[5]}" 6:c6:"${there[6]}"
}

underlay_packets() { # total packets received by the hosts
  local number
  for number in 1 2 3 4 5 6; do on $number cat /sys/class/net/eth0/statistics/rx_packets; done | awk '{sum += $1} END {print sum}'
}
idle_packets() { # packets in three idle seconds
  local before begin
  begin=$(now_ms) before=$(underlay_packets)
  sleep 3
  echo $((($(underlay_packets) - before) * 3000 / ($(now_ms) - begin)))
}
quiet=$(idle_packets)
everybody
assert_delivered_once 6
is_quiet() {
  local now
  now=$(idle_packets)
  echo "idle: $now packets on the underlay in 3 s, $quiet before any traffic"
  ((now <= quiet * 2 + 200))
}
# Heartbeats follow traffic for ten seconds. A looping frame would go on, thousands of times per second.
nothing_goes_round() { wait_for 15 is_quiet; }
nothing_goes_round

# Cutting the link between hosts 1 and 6 leaves a chain of five hops.
sever 1 6 '{ tcp, udp }'
begin=$(now_ms)
wait_for 30 reaches 1 c1 "${there[6]}"
took=$(($(now_ms) - begin))
ends_relayed() {
  local way
  for way in '1 6 2' '6 1 5'; do
    read -r number other via <<<"$way"
    uses_transport $number $other 'tunnel traffic is relayed via' || return 1
    [[ $(report $number | jq -r ".tunnel.peers[] | select(.nickname == \"host$other\").via") == "host$via" ]] || return 1
    last_logged $number $other 'tunnel.*relayed via' || return 1
  done
}
wait_for 10 ends_relayed
echo "link cut: connectivity restored after $took ms"
assert_delivered_once 6
nothing_goes_round
