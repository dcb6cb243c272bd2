#!/usr/bin/env bash
# Linux 6.18 (veth, bridge): two containers with MTU 1500 are connected by a bridge, one of whose
# ports has MTU 1400. Which packets get through?
#
# Expected: those of up to 1400 bytes. Ping shows the exact limit, and TCP stalls at its first
# full-sized packet.
#
# Observed: ping shows a limit of 1404, because veth allows four extra bytes for a VLAN tag. TCP
# transfers 3,000,000 bytes but not 1,448 (exactly one full segment), because the port's MTU does
# not apply to GSO packets. A single full-sized packet is dropped, as is every retransmission.
# `ping` gets an error ("No buffer space available"), but a TCP client does not. A successful
# download therefore proves nothing about the MTU, and only requests of certain lengths time out.
#
# Requires root, iproute2, ping and Python 3. Runs in temporary namespaces.
set -euo pipefail

uname -r | grep '^6\.18'
work=$(mktemp -d)
hosts=(finding-a finding-b finding-switch)
trap 'rm -rf "$work"; for host in "${hosts[@]}"; do ip netns delete "$host"; done' EXIT
for host in "${hosts[@]}"; do ip netns add "$host"; done

ip -n finding-switch link add switch type bridge
for side in a b; do
  ip -n finding-$side link add eth0 type veth peer name port-$side netns finding-switch
  ip -n finding-switch link set port-$side master switch up
done
ip -n finding-switch link set port-a mtu 1400
ip -n finding-switch link set switch up mtu 1500
ip -n finding-a address add 10.40.0.1/24 dev eth0
ip -n finding-b address add 10.40.0.2/24 dev eth0
ip -n finding-a link set eth0 up
ip -n finding-b link set eth0 up

ping_of() { ip netns exec finding-a ping -c 3 -W 1 -M 'do' -s $(($1 - 28)) 10.40.0.2 >"$work/ping" 2>&1; }
ping_of 1404
echo 'ping, 1404 bytes: answered'
if ping_of 1405; then exit 1; fi
echo 'ping, 1405 bytes: lost'

cat >"$work/server.py" <<'PYTHON'
import socket
server = socket.create_server(("10.40.0.2", 5000))
print("ready", flush=True)
while True:
    client, _ = server.accept()
    client.settimeout(5)
    count = 0
    try:
        while data := client.recv(65536):
            count += len(data)
        client.sendall(b"all")
    except TimeoutError:
        client.close()
PYTHON
cat >"$work/client.py" <<'PYTHON'
import socket, sys
client = socket.create_connection(("10.40.0.2", 5000))
client.sendall(bytes(int(sys.argv[1])))
client.shutdown(socket.SHUT_WR)
client.settimeout(10)
try:
    print("arrived" if client.recv(3) == b"all" else "lost")
except OSError:
    print("lost")
PYTHON
ip netns exec finding-b python3 "$work/server.py" >"$work/ready" &
server=$!
trap 'kill $server; wait $server || true; rm -rf "$work"; for host in "${hosts[@]}"; do ip netns delete "$host"; done' EXIT
until [[ -s $work/ready ]]; do sleep 0.1; done
for message in 1000:arrived 1448:lost 14480:arrived 3000000:arrived; do
  verdict=$(ip netns exec finding-a python3 "$work/client.py" "${message%:*}")
  echo "TCP, ${message%:*} bytes: $verdict"
  [[ $verdict == "${message#*:}" ]]
done
