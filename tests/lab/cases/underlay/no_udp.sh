#!/usr/bin/env bash
# While UDP is blocked, the tunnel falls back to TCP, on a trusted subnet too.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/underlay.sh"

drop_udp() { in_place middle nft 'add table bridge t; add chain bridge t f { type filter hook forward priority 0; }; add rule bridge t f ip protocol udp drop'; }

for settings in WEAVE_TRUSTED_SUBNETS=100.64.0.0/24 ''; do
  two_hosts
  bridged a b
  drop_udp
  daemons 'a b' '100.64.0.1 100.64.0.2' $settings
  expose a 10.40.0.1/16
  expose b 10.40.0.2/16
  wait_for 20 takes b 'tunnel UDP is blocked; the tunnel uses TCP'
  assert_traffic_passes 10.40.0.2
  in_place middle nft delete table bridge t
  if [[ -n $settings ]]; then wait_for 20 takes b vxlan; else wait_for 20 takes b 'tunnel the subnet is not trusted'; fi
  # A stream survives UDP being blocked again.
  in_place a timeout 180 iperf3 -c 10.40.0.2 -b 50M -t 40 --json >"$STATE/stream" &
  stream=$!
  sleep 2 # into the stream
  drop_udp
  wait_for 20 takes b 'tunnel UDP is blocked'
  wait $stream || fail "the stream: $(jq -r .error "$STATE/stream")"
  jq -e '.intervals[-5:] | any(.sum.bytes > 0)' "$STATE/stream" >/dev/null || fail 'the stream stalled'
  underlay_down
done
