#!/usr/bin/env bash
# Peers with different passwords, or with and without one, do not connect or exchange traffic, and
# both report why. A peer with a password never sends container frames in plaintext.
. "$(dirname "$0")/../../lib/hosts.sh"

lab_up 3
lab plugin 1 install "WEAVE_PEERS=$(peer_list 3)" WEAVE_PASSWORD=correct-horse
lab plugin 2 install "WEAVE_PEERS=$(peer_list 3)" WEAVE_PASSWORD=battery-staple
lab plugin 3 install "WEAVE_PEERS=$(peer_list 3)"
shows_password_error() { weave "$1" status connections | matches -i password; }
for number in 1 2 3; do wait_for 15 shows_password_error $number; done
stays 3 has_connections 1 0

local_network 3 web 10.40
for number in 1 2 3; do run $number c$number web; done
# Capture any plaintext VXLAN traffic.
on 1 tcpdump --immediate-mode -lni eth0 'udp port 6784' >"$WORK/sniffed" 2>"$WORK/sniffer" &
sniffer=$!
wait_for 5 grep -q listening "$WORK/sniffer"
assert_isolated 1 c1 2 c2 "$(address 2 c2 web)"
assert_isolated 3 c3 1 c1 "$(address 1 c1 web)"
on 1 pkill -x tcpdump
wait $sniffer
assert_empty cat "$WORK/sniffed"

# Set the correct password from a file on the host.
on 2 sh -c 'umask 077; printf correct-horse >/var/lib/weave/password'
lab plugin 2 disable -f
lab plugin 2 set WEAVE_PASSWORD= WEAVE_PASSWORD_FILE=/var/lib/weave/password
lab plugin 2 enable
wait_for 15 has_connections 1 1
wait_for 15 has_connections 2 1
# Traffic uses the encrypted tunnel.
assert_reachable_again 1 c1 "$(address 2 c2 web)"
assert_contains "$(weave 1 status connections)" tunnel
# The password does not appear in any output.
for number in 1 2; do
  assert_omits correct-horse weave $number status
  assert_omits correct-horse report $number
  assert_omits correct-horse lab log $number
done
