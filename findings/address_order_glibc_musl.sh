#!/usr/bin/env bash
# glibc 2.36 and musl 1.2.3: does round-robin DNS spread clients evenly across containers?
#
# Expected: yes, with both C libraries.
#
# Observed: yes with musl, and with glibc if the client has no IPv6 address. If it has one, even a
# link-local one, `getaddrinfo` re-sorts the IPv4 addresses: within the client's subnet, those
# sharing the longest prefix with the client's address come first (RFC 6724, section 6, rule 9).
# Containers on one network share a subnet, so some never get a connection. Joining an IPv6 network
# therefore changes how a container balances load on another network.
#
# Requires root, Debian 12 with gcc and Python 3, and its package registry. Runs in temporary
# namespaces.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
apt-get -qq download musl-dev=1.2.3-1
dpkg -x musl-dev_*.deb musl
ldd --version | grep 'GLIBC 2\.36'

cat >first.c <<'C'
#include <arpa/inet.h>
#include <netdb.h>
#include <stdio.h>

int main(void) {
    struct addrinfo wanted = {.ai_family = AF_INET, .ai_socktype = SOCK_STREAM}, *found;
    for (int i = 0; i < 100; i++) {
        if (getaddrinfo("shop.example", "80", &wanted, &found)) return 1;
        puts(inet_ntoa(((struct sockaddr_in *)found->ai_addr)->sin_addr));
        freeaddrinfo(found);
    }
}
C
gcc -o with-glibc first.c
library=musl/usr/lib/x86_64-linux-musl
gcc -static -nostdinc -isystem musl/usr/include/x86_64-linux-musl -nostdlib -o with-musl \
  $library/crt1.o $library/crti.o first.c $library/libc.a -lgcc $library/crtn.o

cat >server.py <<'PYTHON'
import random, socket, struct
addresses = ["10.40.0.2", "10.40.0.3", "10.40.0.130", "10.40.129.2"]
server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
server.bind(("127.0.0.1", 53))
open("ready", "w").close()
while True:
    query, client = server.recvfrom(512)
    question = query[12:query.index(b"\0", 12) + 5]
    answer = query[:2] + struct.pack("!5H", 0x8580, 1, len(addresses), 0, 0) + question
    for address in random.sample(addresses, len(addresses)):
        answer += struct.pack("!3HIH", 0xC00C, 1, 1, 0, 4) + socket.inet_aton(address)
    server.sendto(answer, client)
PYTHON

cat >client.sh <<'CLIENT'
set -euo pipefail
ip link set lo up
ip link add eth0 type bridge
[[ $1 == with-IPv6 ]] || echo 1 >/proc/sys/net/ipv6/conf/eth0/disable_ipv6
ip addr add 10.40.0.1/16 dev eth0
ip link set eth0 up
[[ $1 != with-IPv6 ]] || ip addr add fe80::1/64 dev eth0 nodad
echo nameserver 127.0.0.1 >resolv.conf
echo hosts: dns >nsswitch.conf
for file in resolv.conf nsswitch.conf; do mount --bind $file /etc/$file; done
rm -f ready
python3 server.py &
until [[ -e ready ]]; do sleep 0.1; done
for client in with-glibc with-musl; do
  ./$client | sort | uniq -c >"$client-$1"
  echo "-- $client, $1: connections to"
  cat "$client-$1"
done
CLIENT
for client in without-IPv6 with-IPv6; do unshare --net --mount --pid --fork --kill-child bash client.sh $client; done
[[ $(awk '{print $2}' with-glibc-with-IPv6 | xargs) == '10.40.0.2 10.40.0.3' ]]
for even in with-glibc-without-IPv6 with-musl-without-IPv6 with-musl-with-IPv6; do [[ $(wc -l <$even) == 4 ]]; done
