# Helpers for the partial mesh cases. Source after hosts.sh.
# shellcheck shell=bash

# Runs a command for hosts 1 to N in parallel.
on_all() { # N CMD...: the command gets the host's number as well
  local number pids=()
  for ((number = 1; number <= $1; number++)); do "${@:2}" $number & pids+=($!); done
  for number in "${pids[@]}"; do wait "$number"; done
}

# Starts hosts that can only reach their neighbours. NEIGHBOURS has one entry per host.
partial_mesh() { # NEIGHBOURS [K=V...]
  local -n neighbours=$1
  local number count=${#neighbours[@]}
  settings=("${@:2}")
  lab_up "$count"
  on_all "$count" partial_host
  for ((number = 1; number <= count; number++)); do wait_for 15 has_connections $number "$(wc -w <<<"${neighbours[number]}")"; done
}

partial_host() { # N
  local other peers=()
  on "$1" nft "add table inet apart; add chain inet apart in { type filter hook input priority -300; }"
  for ((other = 1; other <= count; other++)); do
    if [[ " ${neighbours[$1]} " == *" $other "* ]]; then peers+=("$UNDERLAY.$other"); continue; fi
    on "$1" nft "add rule inet apart in ip saddr $UNDERLAY.$other meta l4proto { tcp, udp } th dport { 6783, 6784 } drop"
  done
  lab plugin "$1" install "WEAVE_PEERS=${peers[*]}" WEAVE_NO_DISCOVERY=true "${settings[@]}"
}

# Blocks the given protocols between two hosts.
sever() { # N M PROTOCOLS
  on "$1" nft "add rule inet apart in ip saddr $UNDERLAY.$2 meta l4proto $3 th dport 6783 drop"
  on "$2" nft "add rule inet apart in ip saddr $UNDERLAY.$1 meta l4proto $3 th dport 6783 drop"
  # Also block replies on established sessions.
  on "$1" nft "add rule inet apart in ip saddr $UNDERLAY.$2 meta l4proto $3 th sport 6783 drop"
  on "$2" nft "add rule inet apart in ip saddr $UNDERLAY.$1 meta l4proto $3 th sport 6783 drop"
}

# Matches by peer ID, because a transport may be chosen before the nickname is known.
last_logged() { # N M WORDS
  local peer
  peer=$(report "$1" | jq -r ".transports[] | select(.nickname == \"host$2\") | .peer")
  lab log "$1" | grep "transport chosen peer=[^=]*${peer::10}" | tail -n 1 | matches "$3"
}

# Starts a multicast listener on hosts 1 to N, and stores their addresses in `there`.
listeners() { # N
  local number
  on_all "$1" listener
  for ((number = 1; number <= $1; number++)); do
    there[number]=$(address $number c$number web)
    wait_for 5 joined $number "$(interface $number c$number "${there[number]}")"
  done
}

joined() { d "$1" exec "c$1" sh -c "/usr/bin/ip maddr show dev $2 | grep -q 239.1.2.3"; } # N INTERFACE

listener() { # N
  local dev
  network "$1" web --subnet 10.40.0.0/16 --ip-range "10.40.$1.0/24" --opt works.weave.multicast
  run "$1" "c$1" web
  dev=$(interface "$1" "c$1" "$(address "$1" "c$1" web)")
  d "$1" exec -d "c$1" sh -c "socat -u UDP4-RECV:7001,ip-add-membership=239.1.2.3:$dev OPEN:/tmp/heard,creat,append"
}

# Asserts that ten broadcasts and ten multicasts from each host reach all others exactly once.
assert_delivered_once() { # N
  local number
  for ((number = 1; number <= $1; number++)); do wait_for 10 knows_listeners $number "$1"; done
  on_all "$1" forget
  on_all "$1" say
  for ((number = 1; number <= $1; number++)); do wait_for 5 complete $number "$1"; done
  stays 1 complete "$1" "$1"
  for ((number = 1; number <= $1; number++)); do
    assert_empty duplicates_received_by $number
  done
}

duplicates_received_by() { received_by "$1" | uniq -d; } # N
knows_listeners() { weave "$1" status multicast | matches -E "^web +239.1.2.3( +host[0-9]+){$2}$"; } # N OF
forget() { d "$1" exec "c$1" truncate -s 0 /tmp/heard; } # N
say() { # N
  d "$1" exec "c$1" sh -c "for i in 0 1 2 3 4 5 6 7 8 9; do echo c$1 \$i | socat -u - UDP4-DATAGRAM:10.40.255.255:7001,broadcast
    echo c$1 m\$i | socat -u - UDP4-DATAGRAM:239.1.2.3:7001,ip-multicast-ttl=4,ip-multicast-loop=0; done"
}
# Prints the messages from other containers. A container may also receive its own broadcasts.
received_by() { d "$1" exec "c$1" sort /tmp/heard | grep -v "^c$1 "; }
complete() { [[ $(received_by "$1" | sort -u | wc -l) == $((20 * ($2 - 1))) ]]; } # N OF
