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

scenario 'open sockets use the default route while Docker removes the interface'
# On a busy machine, the removal can come too long after the packet to explain it.
for _ in 1 2 3; do
  d 1 network connect --ip 10.40.0.7 web client
  # This is Docker's first step, which is otherwise followed by the next within milliseconds.
  inside 1 client ip link set "$(interface 1 client 10.40.0.7)" down
  assert_denied 1 client udp 10.40.0.10 80 1 10.40.0.7
  d 1 network disconnect web client
  wait_for 5 has_violations 1 spoofed
  if has_no_warning 1 'this host forwarded'; then break; fi
done
has_no_warning 1 'this host forwarded'

scenario 'another address of the network is reported'
inside 1 client ip address add 10.40.0.8/32 dev eth0
assert_denied 1 client udp 10.40.0.10 80 1 10.40.0.8
wait_for 5 has_warning 1 'this host forwarded from addresses of the network itself (10.40.0.8)'
weave 1 hide 10.40.9.9/16 >/dev/null
