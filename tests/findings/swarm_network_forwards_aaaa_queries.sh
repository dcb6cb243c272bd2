#!/usr/bin/env bash
# Docker Engine 20.10.24 in a swarm: a container asks for the AAAA record of another container.
# Does the embedded DNS server respond itself?
#
# Expected: yes, since it knows the name.
#
# Observed: only if the network has no IPv6. On a dual-stack network, it has only A
# records, and the query goes to the upstream server (libnetwork, network.go, ResolveName). If that
# server is silent, the client times out. Output:
#
#   ipv4 A: answered
#   ipv4 AAAA: answered
#   dual A: answered
#   dual AAAA: forwarded
#
# Requires root, Debian 12 and its package registry. Docker runs in its own namespaces and a
# temporary directory.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work" 2>/dev/null || true' EXIT
cd "$work"
apt-get -qq download docker.io=20.10.24+dfsg1-1+deb12u1+b6 containerd=1.6.20~ds1-1+deb12u3 \
  runc=1.1.5+ds1-1+deb12u1 busybox-static=1:1.35.0-4+deb12u1+b1
for package in *.deb; do dpkg -x "$package" tools; done

cat >query.py <<'PYTHON'
"""Plays both the client and the upstream server, and reports which of them gets a packet."""
import select, socket, struct, sys

client, upstream = (socket.socket(type=socket.SOCK_DGRAM) for _ in range(2))
upstream.bind(("127.0.0.2", 53))
for name, number in ("A", 1), ("AAAA", 28):
    query = struct.pack("!6H8s2H", number, 0x100, 1, 0, 0, 0, b"\6server", number, 1)
    client.sendto(query, ("127.0.0.11", 53))
    [receiver], _, _ = select.select([client, upstream], [], [], 10)
    receiver.recv(512)
    print(f"{sys.argv[1]} {name}:", "answered" if receiver is client else "forwarded")
PYTHON

cat >host.sh <<'HOST'
set -euo pipefail
mount -t tmpfs none /run
ip link set lo up
export PATH=$PWD/tools/usr/bin:$PWD/tools/usr/sbin:$PATH DOCKER_HOST=unix:///run/d.sock
eventually() { for _ in {1..120}; do "$@" >/dev/null 2>&1 && return; sleep 1; done; return 1; }
dockerd --version | grep 'version 20.10.24'
echo '{}' >settings
dockerd --config-file settings --data-root "$PWD/data" --host "$DOCKER_HOST" --storage-driver vfs \
  --bridge none --iptables=false >log 2>&1 &
eventually docker version
tar -C tools -c bin/busybox | docker import - box >/dev/null
docker swarm init --advertise-addr 127.0.0.1 >/dev/null
docker network create -d overlay --attachable --subnet 10.8.0.0/24 ipv4 >/dev/null
docker network create -d overlay --attachable --subnet 10.9.0.0/24 --ipv6 --subnet fd00:9::/64 dual >/dev/null

for network in ipv4 dual; do
  for name in server client; do
    docker run -d --name $name --network $network --dns 127.0.0.2 box /bin/busybox sleep 600 >/dev/null
  done
  nsenter -n -t "$(docker inspect -f '{{.State.Pid}}' client)" python3 query.py $network | tee -a output
  docker rm -f server client >/dev/null
done
HOST
timeout -s KILL 300 unshare --net --mount --pid --kill-child --mount-proc bash host.sh
diff - output <<'OUTPUT'
ipv4 A: answered
ipv4 AAAA: answered
dual A: answered
dual AAAA: forwarded
OUTPUT
