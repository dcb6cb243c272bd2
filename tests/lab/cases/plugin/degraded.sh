#!/usr/bin/env bash
# The plugin can be enabled despite missing resources. It reports each problem and recovers
# automatically when possible.
. "$(dirname "$0")/../../lib/hosts.sh"
trust_underlay
template=image

lab_up 3
# An unreachable peer, an unresolvable name, and ports in use.
on 1 socat -u UDP4-RECV:6784 - >/dev/null 2>&1 &
on 1 socat TCP4-LISTEN:6783,fork - >/dev/null 2>&1 &
on 1 socat TCP4-LISTEN:6782,bind=127.0.0.1,fork - >/dev/null 2>&1 &
# The tunnel has one more socket on its port for each peer.
listening() { [[ $(on 1 ss -Hlntu | awk '{print $1, $5, ""}' | sort -u | grep -cE ':678[234] ') == 3 ]]; }
wait_for 5 listening
lab plugin 1 create
lab plugin 1 set WEAVE_PEERS="$UNDERLAY.200 no.such.host" "WEAVE_TRUSTED_SUBNETS=$UNDERLAY.0/24"
within 3 lab plugin 1 enable
for port in 6782 6783; do wait_for 5 status_shows 1 $port; done
# UDP 6784 remains in use.
on 1 pkill -f TCP4-LISTEN
lab plugin 2 install WEAVE_PEERS=$UNDERLAY.1
admit 1 2
wait_for 20 has_connections 1 1
# None of host1's own peers has answered, so it has chosen no network for plaintext yet.
weave 1 connect $UNDERLAY.2

# The Docker API is unavailable.
on 3 mv /run/docker.sock /run/moved.sock
on 3 docker -H unix:///run/moved.sock plugin create "$PLUGIN" "$BUNDLE" >/dev/null
within 3 on 3 docker -H unix:///run/moved.sock plugin enable "$PLUGIN"
on 3 mv /run/moved.sock /run/docker.sock
plugin_enabled 3

local_network 2 web 10.40
run 1 c1 web
run 2 c2 web
# Without VXLAN the tunnel carries everything.
there=$(address 2 c2 web)
wait_for 30 reaches 1 c1 "$there"
wait_for 30 uses_transport 1 2 tunnel
assert_contains "$(weave 1 status)" 'is using UDP port 6784'
# Status no longer shows problems that have ended.
on 1 pkill -x socat
wait_for 30 omits 'UDP port 6784|setting up network' weave 1 status
wait_for 60 uses_transport 1 2 vxlan
reaches 1 c1 "$there"
assert_reachable_again 1 c1 "$there"
