# A VPN between up to three hosts, whose eth0 is then the public link. As with Tailscale,
# wireguard-go runs on a 1280-byte interface, and its routes are in table 52. Source after hosts.sh.
# shellcheck shell=bash

VPN=100.64.0
MARKER=top-secret-data.

vpn_key() { printf 'test key %23s' "$1" | base64; } # N

# Starts the VPN on host N, with the address $VPN.N.
vpn_up() { # N
  local peer
  {
    printf '[Interface]\nPrivateKey = %s\nListenPort = 41641\n' "$(vpn_key "$1")"
    for peer in 1 2 3; do
      [[ $peer == "$1" ]] || printf '[Peer]\nPublicKey = %s\nEndpoint = %s:41641\nAllowedIPs = %s\n' \
        "$(vpn_key $peer | wg pubkey)" $UNDERLAY.$peer $VPN.$peer
    done
  } >"$WORK/vpn$1.conf"

  # The previous process may not have exited yet.
  wait_for 5 on "$1" sh -c 'setsid wireguard-go wg0 </dev/null >/dev/null 2>&1'
  wait_for 5 on "$1" wg setconf wg0 "$WORK/vpn$1.conf"
  on "$1" sh -ec "ip link set wg0 mtu 1280 up
    ip address add $VPN.$1/32 dev wg0
    ip route add $VPN.0/24 dev wg0 table 52
    ip rule | grep -q ^5270 || ip rule add priority 5270 lookup 52"
}

# wireguard-go exits when its interface is deleted.
vpn_down() { on "$1" ip link delete wg0; } # N

# Starts to capture the UDP traffic of all public links, at the switch.
# shellcheck disable=SC2120 # The argument is optional.
capture_public_links() { # [BRIDGE]: the switch's, if it has others
  : >"$WORK/public.log"
  ip netns exec "weave-lab-$LAB" timeout 1800 tcpdump --immediate-mode -Alni "${1:-any}" -s 300 'udp and not port 41641' \
    >"$WORK/public" 2>"$WORK/public.log" &
  public_capture=$!
  trap 'kill $public_capture 2>/dev/null || true' EXIT
  wait_for 5 grep -q 'listening on' "$WORK/public.log"
}

# Keeps sending datagrams with the marker.
keep_sending_secrets() { # N CONTAINER ADDRESS
  d "$1" exec -d "$2" sh -c "while :; do echo $MARKER; sleep 0.2; done | socat -u - UDP-SENDTO:$3:9"
}

# Asserts that the capture has neither the marker nor any VXLAN, and that it is still working.
assert_no_plaintext() {
  wait_for 5 captures "control-$RANDOM"
  assert_empty awk "/$MARKER|\\.(6784|4789): / && ++found <= 5" "$WORK/public"
}
captures() { # TEXT
  on 1 bash -c "echo $1 >/dev/udp/$UNDERLAY.2/9"
  grep -qa "$1" "$WORK/public"
}

# Succeeds if the status of host N shows this path and address for host M.
shows_path() { weave "$1" status | matches -E "^host$2 +$3 +$4 "; } # N M PATH ADDRESS

# Succeeds if host N has sessions, and only within PREFIX.
has_sessions_within() { # N PREFIX
  local all
  all=$(value "$1" '{{range .mesh.connections}}{{if eq .state "established"}}{{.address}}{{"\n"}}{{end}}{{end}}')
  [[ -n $all ]] && ! grep -qvF "$2." <<<"$all"
}
