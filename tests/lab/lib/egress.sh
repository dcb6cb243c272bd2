# Helpers for the cases of outbound policy. Source after hosts.sh.
# shellcheck shell=bash
. "$LIB/policy.sh"
. "$LIB/publish.sh"

EGRESS=works.weave.egress
# The addresses of api.example, which most labels list, and of evil.example, which none does.
API=198.51.100.10 API6=2001:db8:1::10 EVIL=198.51.100.66 EVIL6=2001:db8:1::66
METADATA=169.254.169.254
WWW=$WORK/www
# The label needs Engine 26.
[[ ${ENGINE:-} != 20.10 ]] || export ENGINE=26 LAB_TEMPLATES=

# Adds clients/internet.py behind the lab's switch, and makes it the DNS server of all hosts.
internet_up() {
  local range
  outside_up
  for range in 198.51.100.0/22 198.18.0.0/15 10.99.0.0/24 $METADATA; do
    outside ip route add local $range dev lo
    router ip route add $range via $CLIENT
  done
  for range in $API6 $EVIL6; do outside ip address add $range dev lo; done
  router ip route add 2001:db8:1::/64 via $CLIENT6
  router nft "add table ip names; add chain ip names dnat53 { type nat hook prerouting priority dstnat; }
    add rule ip names dnat53 ip daddr $UNDERLAY.254 meta l4proto { tcp, udp } th dport 53 dnat to $CLIENT"
  outside nft "add table inet watch; add counter inet watch evil
    add chain inet watch arrivals { type filter hook prerouting priority -500; }
    add rule inet watch arrivals ip daddr $EVIL counter name evil
    add rule inet watch arrivals ip6 daddr $EVIL6 counter name evil"

  mkdir -p "$WWW"
  : >"$WWW/queries"
  outside /usr/bin/python3 -BS "$CLIENTS/internet.py" serve "$WWW" >"$WORK/internet.log" 2>&1 &
  wait_for 5 outside python3 -S "$CLIENTS/dns.py" ask $CLIENT api.example
}

restricted() { run "$1" "$2" "$3" --label "$EGRESS=$4" "${@:5}"; } # N NAME NETWORK LABEL [ARGS...]

# Sends a line to an echo server with the container's own resolver. ADDRESS is as for socat.
connects() { # N CONTAINER ADDRESS
  local options=shut-down
  [[ $3 != UDP* ]] || options=readbytes=6
  prints hello d "$1" exec "$2" sh -c 'echo hello | socat -t 30 - "$0" 2>&1' "$3,$options"
}

# Succeeds if `weave trace` exits with CODE, or the daemon is stopped. ADDRESS is as for socat. The
# assertions below run it first, so every case compares it with what the container then experiences.
trace_predicts() { # CODE N CONTAINER ADDRESS
  local to=${4#*:} code=0
  [[ $4 != UDP* ]] || to+=/udp
  weave "$2" trace "$3" "$to" || code=$?
  ((code == $1 || code == 3))
}

assert_connects() { # as for connects
  wait_for 10 trace_predicts 0 "$@"
  connects "$@" || fail "$2 cannot connect to $3"
}

# A denied connection must fail with the gateway's error, and not with a timeout.
assert_prohibited() { # N CONTAINER ADDRESS
  local error='Connection refused'
  [[ $3 != UDP* ]] || error='No route to host'
  [[ $3 != UDP6* ]] || error='Permission denied'
  wait_for 10 trace_predicts 4 "$@"
  assert_refused "$error" d "$1" exec "$2" sh -c 'echo hello | socat -t 30 - "$0"' "$3"
}

# Prints the response code and the answers. On a busy machine, Docker can be too slow to be asked.
ask() { TIMEOUT=20 inside "$1" "$2" python3 -S "$CLIENTS/dns.py" ask "${@:3}"; } # N CONTAINER SERVER NAME [ARGS...]
assert_unknown() { # N CONTAINER NAME
  wait_for 10 trace_predicts 4 "$1" "$2" "TCP:$3:7000"
  wait_for 5 prints NXDOMAIN ask "$1" "$2" 127.0.0.11 "$3"
}

internet_client() { TIMEOUT=30 inside "$1" "$2" /usr/bin/python3 -BS "$CLIENTS/internet.py" "${@:3}"; } # N CONTAINER ARGS...

evil_packets() { outside nft list counter inet watch evil | awk '$1 == "packets" {print $2}'; }
has_evil_packets() { (($(evil_packets) > 0)); }

# Waits until packets have arrived at evil.example, and forgets them. This is a control.
assert_got_out() { # CMD... that is repeated
  wait_for 5 got_out "$@"
  pause 1
  outside nft reset counters >/dev/null
}
got_out() { "$@" || true; has_evil_packets; }

# Asserts that no packet for evil.example and no query for a name below it has arrived.
assert_nothing_got_out() {
  assert_eq "$(evil_packets)" 0 'packets that got out'
  assert_omits '\.evil\.example' cat "$WWW/queries"
}
