# Helpers for the path MTU cases. Source after hosts.sh.
# shellcheck shell=bash

# Sets up two hosts, each with a dual-stack container that runs the test servers.
path_setup() {
  mesh_up 2 WEAVE_PASSWORD=correct-horse
  path_network
}

path_network() {
  local number
  for number in 1 2; do
    network $number web --ipv6 --ipam-driver "$PLUGIN" --subnet 10.40.0.0/16 --subnet fd00:40::/64
    run $number c$number web
    there[number]=$(address $number c$number web)
    there6[number]=$(d $number inspect -f '{{.NetworkSettings.Networks.web.GlobalIPv6Address}}' c$number)
    inside[number]=$(container_pid $number c$number)
    d $number exec -d c$number socat -u -b 65535 UDP4-RECV:7002 OPEN:/tmp/heard,creat,append
  done
  wait_for 10 reaches 1 c1 "${there[2]}"
  d 2 exec -d c2 iperf3 -s
  wait_for 5 d 1 exec c1 iperf3 -c "${there[2]}" -n 1K
}

in_container_on() { on "$1" nsenter -t "${inside[$1]}" -n "${@:2}"; } # N CMD...: in the container's namespace

path_mtu() { report "$1" | jq '.tunnel.peers[0].mtu_bytes // 0'; } # 0: not known yet

fits() { # BYTES: the tunnel's path MTU matches this underlay MTU
  local number found
  for number in 1 2; do
    found=$(path_mtu $number)
    ((found <= $1 - 82 && found >= $1 - 82 - 16)) || return 1
  done
}

# Prints an iperf3 run's error, if any, and its bytes per interval.
course() { # FILE
  jq -c '[.error // empty, (.intervals[] | .sum.bytes, .sum_bidir_reverse.bytes // empty)]' "$1" || cat "$1"
}

# Succeeds if the transfer has no error and made progress both ways in its last five seconds.
is_progressing() { # FILE
  jq -e '.error == null and (.intervals[-5:] | any(.sum.bytes > 0) and any(.sum_bidir_reverse.bytes > 0))' "$1" >/dev/null
}

empty_seconds() { # FILE: seconds without data, in the worse direction
  jq '[[.intervals[].sum], [.intervals[].sum_bidir_reverse] | map(select(.seconds > 0.5 and .bytes == 0)) | length] | max' "$1"
}

transfers() { # WHAT: 100 MB and a large datagram each way
  local begin way
  begin=$(now_ms)
  for way in '' -R; do
    transfer 1 c1 "${there[2]}" $way -n 100M -i 1 --json >"$WORK/iperf" || fail "a transfer over $1 $way: $(course "$WORK/iperf")"
  done
  echo "$1: 100 MB each way in $(($(now_ms) - begin)) ms"
  datagram 1 2
  datagram 2 1
}

datagram() { wait_for 5 datagram_arrives "$@"; } # FROM TO

datagram_arrives() { # FROM TO: a datagram of 60000 bytes
  local tries
  d "$2" exec "c$2" truncate -s 0 /tmp/heard
  # Read from a file: short reads from a pipe would produce small, unfragmented datagrams.
  d "$1" exec "c$1" sh -c "truncate -s 60000 /tmp/large; socat -u -b 65000 OPEN:/tmp/large,rdonly UDP4-SENDTO:${there[$2]}:7002"
  for ((tries = 0; tries < 10; tries++)); do
    [[ $(d "$2" exec "c$2" stat -c %s /tmp/heard) != 60000 ]] || return 0
    pause 0.1
  done
  return 1
}

# Changes the underlay 1.5 s into a bidirectional transfer, and asserts that the transfer continues.
change_during_transfer() { # WHAT CMD...
  # Run in the background, so that the change does not wait for it. Without a rate limit, the
  # transfer would take the CPU from all other lanes.
  d 1 exec c1 timeout 120 iperf3 -c "${there[2]}" --bidir -b 100M -t 15 -i 1 --json >"$WORK/iperf" &
  local transfer=$!
  sleep 1.5 # into the transfer
  "${@:2}"
  wait $transfer || fail "a transfer while $1: $(course "$WORK/iperf")"
  echo "$1: $(empty_seconds "$WORK/iperf") s without bytes"
  is_progressing "$WORK/iperf" || fail "stalled while $1: $(course "$WORK/iperf")"
}

ping_unfragmented() { # FROM TO 4|6 BYTES: pings with fragmentation prohibited
  local target=${there[$2]} headers=28
  if [[ $3 == 6 ]]; then target=${there6[$2]} headers=48; fi
  in_container_on "$1" ping "-$3" -n -c 1 -W 5 -M 'do' -s $(($4 - headers)) "$target" 2>&1
}

# With fragmentation prohibited, a packet of the path MTU must arrive, and one byte more must
# produce an ICMP error with that MTU.
assert_mtu_reported() { # FROM TO
  wait_for 20 reports_exact_mtu "$@" 4
  # IPv6 requires an MTU of 1280. Below that, the tunnel fragments instead of reporting a smaller
  # one.
  if (($(path_mtu "$1") >= 1280)); then wait_for 5 reports_exact_mtu "$@" 6; else
    ping_unfragmented "$@" 6 1290 >/dev/null || fail "c$1: IPv6 of 1290 bytes does not arrive"
  fi
}

reports_exact_mtu() { # FROM TO 4|6
  local mtu answer
  mtu=$(path_mtu "$1")
  if answer=$(ping_unfragmented "$@" $((mtu + 1))); then echo "too large for $mtu, and arrived: $answer"; return 1; fi
  echo "response with path MTU $mtu: $answer"
  grep -qE "mtu ?[=:] ?$mtu\b" <<<"$answer" && ping_unfragmented "$@" "$mtu"
}
