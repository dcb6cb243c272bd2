#!/usr/bin/env bash
# A container that leaves a network while it is sending raises no warning about the exposed host.
# One that makes the host forward an address of the network does.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/policy.sh"

mesh_up 1
network 1 web --subnet 10.40.0.0/16 --aux-address host=10.40.9.9
server 1 db web --ip 10.40.0.10 --label "$ALLOW=none"
weave 1 expose 10.40.9.9/16 >/dev/null
run 1 client bridge

# This is Docker's first step, which is otherwise followed by the next within milliseconds.
begin_to_leave() { inside 1 client ip link set "$(interface 1 client "$1")" down; } # ADDRESS

# Sends a packet from the client, and waits until policy has counted a spoofed one.
assert_causes_drop() { # SOURCE DESTINATION
  local before
  before=$(spoofed_packets 1)
  assert_denied 1 client udp "$2" 80 1 "$1"
  wait_for 10 has_changed "$before" spoofed_packets 1
}

scenario 'the host sends an ICMP error about an undeliverable packet, from either of its addresses'
for use_inbound in 0 1; do
  on 1 sysctl -qw net.ipv4.icmp_errors_use_inbound_ifaddr=$use_inbound
  d 1 network connect --ip 10.40.0.6 web client
  # The host can only send its ICMP error if it still knows the client's MAC address.
  wait_for 5 on 1 ping -c 1 -W 1 10.40.0.6
  begin_to_leave 10.40.0.6
  assert_causes_drop 10.40.0.6 10.40.0.99
  d 1 network disconnect web client
  has_no_warning 1 policy-dropped 'this host forwarded'
done

scenario 'open sockets use the default route while Docker removes the interface'
# On a busy machine, the removal can come too long after the packet to explain it.
for attempt in 1 2 3; do
  # A new daemon does not warn about the packets of an earlier attempt.
  if ((attempt > 1)); then kill_and_replace_daemon 1; fi

  d 1 network connect --ip 10.40.0.7 web client
  begin_to_leave 10.40.0.7
  assert_causes_drop 10.40.0.7 10.40.0.10
  d 1 network disconnect web client
  if has_no_warning 1 policy-dropped 'this host forwarded'; then break; fi
done
has_no_warning 1 policy-dropped 'this host forwarded'

scenario 'another address of the network is reported'
inside 1 client ip address add 10.40.0.8/32 dev eth0
assert_denied 1 client udp 10.40.0.10 80 1 10.40.0.8
wait_for 5 has_warning 1 policy-dropped 'this host forwarded from addresses of the network itself (10.40.0.8)'
weave 1 hide 10.40.9.9/16 >/dev/null
