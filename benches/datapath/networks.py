"""Sets up the networks under comparison.

Each function gives the first two hosts of a lab their `overlay` addresses, and returns the
processes that forward their traffic.
"""

import json
import shutil
import time
from pathlib import Path

from .lab import Namespace, sh, wait_until

REPOSITORY = Path(__file__).resolve().parents[2]
PEERS = Path("/var/cache/weave-lab/peers")
# Seconds after which the peers are downloaded again, so that the comparison stays current.
PEERS_MAX_AGE = 7 * 24 * 3600
# The default of wireguard-go. Nebula gets the same.
PEER_MTU = 1420


def fetch_peers():
    """Unpacks the peers from Debian unstable. Returns each peer's version by its name."""
    listing = PEERS / "versions"
    if not listing.exists() or time.time() - listing.stat().st_mtime > PEERS_MAX_AGE:
        sh(f"tests/lab/host/unpack.sh sid {PEERS} wireguard-go nebula", cwd=REPOSITORY)
    packages = dict(line.split() for line in listing.read_text().splitlines())
    versions = {"wireguard-go": packages["wireguard-go"], "Nebula": packages["nebula"]}
    if shutil.which("gotatun"):
        versions["GotaTun"] = sh("gotatun --version").split()[-1]
    return versions


def bare(lab):
    """No overlay: traffic uses the link itself."""
    for host in lab.hosts:
        host.sh(f"ip address add {host.overlay}/24 dev eth0")
    return []


def docker_overlay(lab):
    """Replicates Docker's overlay driver: a bridge and a VXLAN device in a separate namespace."""
    for host, other in _pairs(lab):
        sandbox = Namespace(lab, f"s{host.number}")
        host.sh(
            f"""ip link add vxlan0 type vxlan id 4097 dstport 4789 learning proxy l2miss l3miss
            ip link set vxlan0 netns {sandbox.name}
            ip link add eth1 mtu 1450 type veth peer veth0 mtu 1450 netns {sandbox.name}
            ip link set eth1 address {_mac(host)} up
            ip address add {host.overlay}/24 dev eth1"""
        )
        sandbox.sh(
            f"""ip link add br0 mtu 1450 up type bridge
            ip link set vxlan0 mtu 1450 master br0 up
            ip link set veth0 master br0 up
            bridge fdb add {_mac(other)} dev vxlan0 dst {other.underlay} self permanent
            ip neigh add {other.overlay} lladdr {_mac(other)} dev vxlan0 nud permanent"""
        )
    return []


def weave(lab, binary, encrypted=True, relayed=False, workers=None):
    """Runs the daemon without Docker. `weave expose` attaches a host just like a container."""
    settings = "WEAVE_PASSWORD=a-password-for-the-benchmark" if encrypted else ""
    if workers:
        settings += f" WEAVE_TUNNEL_WORKERS={workers}"
    if relayed:
        for host, other in _pairs(lab):
            host.sh(f"ip route add blackhole {other.underlay}")
    members = lab.hosts if relayed else lab.hosts[:2]
    daemons = []
    for host in members:
        host.sh("mkdir -p run/docker/plugins var/lib")
        lab.callback(sh, f"umount --lazy --quiet {host.directory}/run/netns/weave || true")
        peer = "" if host is members[-1] else members[-1].underlay
        command = (
            f"env -i WEAVE_HOST_ROOT={host.directory} {settings} {binary} daemon --log-level error "
            f"--no-dns --status-addr= --nickname host{host.number} {peer}"
        )
        daemons.append(host.start(*command.split()))

    def run(host, command):
        return host.sh(f"WEAVE_HOST_ROOT={host.directory} {binary} {command}")

    def uses_expected_transport(host, other):
        peers = json.loads(run(host, "report -f '{{json .transports}}'"))
        transports = {peer["nickname"]: peer["transport"] for peer in peers}
        return transports.get(f"host{other.number}") == ("tunnel" if encrypted else "vxlan")

    for host in lab.hosts[:2]:
        wait_until("the daemon responds", lambda: run(host, f"expose {host.overlay}/24"))
    for host, other in _pairs(lab):
        wait_until("the transport is selected", lambda: uses_expected_transport(host, other))
    return daemons


def wireguard_go(lab):
    # The second variable also suppresses its advice to use the kernel module.
    environment = "LOG_LEVEL=error", "WG_PROCESS_FOREGROUND=1"
    return _wireguard(lab, "env", *environment, PEERS / "usr/bin/wireguard-go")


def gotatun(lab):
    """WireGuard in Rust."""
    return _wireguard(lab, "env", "WG_LOG_LEVEL=error", "gotatun", "--disable-drop-privileges")


def nebula(lab):
    certificates = PEERS / "usr/bin/nebula-cert"
    sh(f"{certificates} ca -name bench", cwd=lab.directory)
    anything = [{"port": "any", "proto": "any", "host": "any"}]
    daemons = []
    for host, other in _pairs(lab):
        host.sh(
            f"{certificates} sign -ca-crt ../ca.crt -ca-key ../ca.key -name host "
            f"-networks {host.overlay}/24"
        )
        # The buffer and queue sizes are larger than the defaults, with which it drops bursts.
        config = {
            "pki": {"ca": "../ca.crt", "cert": "host.crt", "key": "host.key"},
            "static_host_map": {other.overlay: [f"{other.underlay}:4242"]},
            "listen": {"port": 4242, "read_buffer": 10 << 20, "write_buffer": 10 << 20},
            "tun": {"dev": "nebula", "mtu": PEER_MTU, "tx_queue": 5000},
            "firewall": {"outbound": anything, "inbound": anything},
        }
        # JSON is valid YAML.
        (host.directory / "nebula.yml").write_text(json.dumps(config))
        daemons.append(host.start(PEERS / "usr/bin/nebula", "-config", "nebula.yml"))
    return daemons


def _wireguard(lab, *program):
    for host in lab.hosts:
        host.sh("umask 077; wg genkey | tee private | wg pubkey >public")
    daemons = []
    for host, other in _pairs(lab):
        # Device names must be unique across hosts, because all control sockets share a directory.
        device = host.name
        lab.callback(Path(f"/run/wireguard/{device}.sock").unlink, missing_ok=True)
        daemons.append(host.start(*program, "--foreground", device))
        wait_until("the device exists", lambda: host.sh(f"wg show {device}"))
        host.sh(
            f"""wg set {device} listen-port 51820 private-key private \
                peer "$(cat {other.directory}/public)" endpoint {other.underlay}:51820 \
                allowed-ips {other.overlay}/32
            ip address add {host.overlay}/24 dev {device}
            ip link set {device} mtu {PEER_MTU} up"""
        )
    return daemons


def _pairs(lab):
    """Returns each of the first two hosts together with the other."""
    first, second = lab.hosts[:2]
    return [(first, second), (second, first)]


def _mac(host):
    return f"02:42:0a:4d:00:{host.number:02x}"
