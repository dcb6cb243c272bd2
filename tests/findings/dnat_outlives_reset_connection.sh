#!/usr/bin/env bash
# nftables 1.0.6 (`dnat`, Linux 7.3): a rule changes its target. Where does a new TCP connection go
# if it has the source port of a closed one?
#
# Expected: to the new target, because the SYN starts a new connection.
#
# Observed: only if the earlier connection ended with a FIN, or with a reset from the client. After
# a reset from the server, conntrack keeps the entry for ten seconds and translates the SYN as before.
#
# Requires root, Debian 12 and its package registry. Runs in a temporary namespace.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
apt-get -qq download nftables=1.0.6-2+deb12u2 libnftables1=1.0.6-2+deb12u2
for package in *.deb; do dpkg -x "$package" tools; done
export LD_LIBRARY_PATH=$work/tools/usr/lib/x86_64-linux-gnu NFT=$work/tools/usr/sbin/nft
"$NFT" --version | grep -q 'v1.0.6'

unshare --net python3 - <<'PYTHON'
import os, socket, struct, subprocess, time

OLD, NEW = "127.0.0.2", "127.0.0.3"


def point_to(target):
    subprocess.run([os.environ["NFT"], f"""flush ruleset; add table ip t
        add chain ip t c {{ type nat hook output priority -100; }}
        add rule ip t c ip daddr 127.0.0.9 dnat to {target}"""], check=True)


def connect(port):
    client = socket.socket()
    client.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    client.bind(("127.0.0.1", port))
    client.settimeout(5)
    client.connect(("127.0.0.9", 80))
    return client, listener.accept()[0]


def reset(end):
    end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
listener = socket.create_server(("", 80))
seen = {}
for port, ending in enumerate(["FIN", "client's reset", "server's reset"], 5000):
    point_to(OLD)
    client, server = connect(port)
    if ending == "client's reset":
        reset(client)
        client.close()
    elif ending == "server's reset":
        reset(server)
    server.close()
    time.sleep(0.1)
    client.close()

    point_to(NEW)
    seen[ending] = connect(port)[1].getsockname()[0]

print(seen)
assert seen == {"FIN": NEW, "client's reset": NEW, "server's reset": OLD}
PYTHON
