"""Sets up the networks under comparison.

Each function connects the first two hosts of a lab, and returns a `Network`.
"""

import json
import secrets
import shutil
import time
from pathlib import Path
from typing import Callable, NamedTuple

from .lab import REPOSITORY, BenchError, Namespace, sh, wait_until

PEERS = Path("/var/cache/weave-lab/peers")
# Seconds after which the peers are downloaded again, so that the comparison stays current.
PEERS_MAX_AGE = 7 * 24 * 3600
DOWNLOAD_TIMEOUT = 600
# The default of wireguard-go. Nebula gets the same.
PEER_MTU = 1420
PASSWORD = "a-password-for-the-benchmark"
# The first three bytes of the subnet of a network that spans both hosts.
PREFIX = "10.77.0"


class Network(NamedTuple):
    # Takes a host, and returns a new container on it, which has an `address`.
    add_container: Callable
    # The processes that forward the traffic.
    daemons: tuple = ()


def fetch_peers():
    """Unpacks the peers from Debian unstable. Returns each peer's version by its name."""
    listing = PEERS / "versions"
    if not listing.exists() or time.time() - listing.stat().st_mtime > PEERS_MAX_AGE:
        unpack = f"tests/lab/host/unpack.sh sid {PEERS} wireguard-go nebula"
        sh(unpack, timeout=DOWNLOAD_TIMEOUT, cwd=REPOSITORY)
    packages = dict(line.split() for line in listing.read_text().splitlines())
    versions = {"wireguard-go": packages["wireguard-go"], "Nebula": packages["nebula"]}
    if shutil.which("gotatun"):
        versions["GotaTun"] = sh("gotatun --version").split()[-1]
    return versions


def bare(_lab):
    """No overlay: containers use the host's network.

    Routing would detach packets from their sockets, and so disable TCP Small Queues. That would
    make the bare link an easy reference when the card is slow.
    """
    return Network(lambda host: host.add_host_container())


def docker_overlay(lab):
    """Replicates Docker's overlay driver: a bridge and a VXLAN device in a separate namespace."""
    sandboxes = {host: Namespace(lab, f"s{host.number}") for host in lab.hosts}
    for host, sandbox in sandboxes.items():
        host.sh(
            f"""ip link add vxlan0 type vxlan id 4097 dstport 4789 learning proxy l2miss l3miss
            ip link set vxlan0 netns {sandbox.name}"""
        )
        sandbox.sh(
            "ip link add br0 mtu 1450 up type bridge; ip link set vxlan0 mtu 1450 master br0 up"
        )

    def add_container(host):
        serial = next(lab.serials)
        address, mac = f"{PREFIX}.{serial}", f"02:42:0a:4d:00:{serial:02x}"
        sandboxes[host].sh(
            f"ip link add v{serial} mtu 1450 master br0 up type veth "
            f"peer new mtu 1450 address {mac} netns {host.name}"
        )
        sandboxes[dict(_pairs(lab))[host]].sh(
            f"""bridge fdb add {mac} dev vxlan0 dst {host.underlay} self permanent
            ip neigh add {address} lladdr {mac} dev vxlan0 nud permanent"""
        )
        return host.add_container("new", address)

    return Network(add_container)


def weave(lab, binary, encrypted=True, relayed=False):
    """Runs the daemon without Docker, and calls its network driver as Docker would.

    `weave expose` is no substitute for a container: it adds NAT rules, and saves a namespace.
    """
    settings = f"WEAVE_PASSWORD={PASSWORD}"
    if not encrypted:
        settings += " WEAVE_TRUSTED_SUBNETS=0.0.0.0/0"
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

    def call(host, method, **request):
        body = json.dumps({"NetworkID": "b" * 64, **request})
        response = host.sh(
            "curl -sS --fail-with-body --unix-socket run/docker/plugins/weavemesh.sock "
            f"-d '{body}' http://plugin/NetworkDriver.{method}"
        )
        if error := json.loads(response).get("Err"):
            raise BenchError(f"{method} failed: {error}")
        return json.loads(response)

    def add_container(host):
        address, endpoint = f"{PREFIX}.{next(lab.serials)}", secrets.token_hex(32)
        call(host, "CreateEndpoint", EndpointID=endpoint, Interface={"Address": f"{address}/24"})
        joined = call(host, "Join", EndpointID=endpoint, SandboxKey=_store_container(host))
        return host.add_container(joined["InterfaceName"]["SrcName"], address)

    def transports(host):
        command = f"WEAVE_HOST_ROOT={host.directory} {binary} report -f '{{{{json .transports}}}}'"
        return json.loads(host.sh(command))

    definition = {
        "IPv4Data": [{"Pool": f"{PREFIX}.0/24"}],
        "Options": {"com.docker.network.generic": {"works.weave.network": "bench"}},
    }
    for host in lab.hosts[:2]:
        wait_until("the driver responds", lambda: call(host, "CreateNetwork", **definition) == {})
        # Hosts probe their transports only while both have an endpoint.
        add_container(host)
    _wait_for_transport(lab, transports, "tunnel" if encrypted else "vxlan")
    return Network(add_container, daemons)


def _store_container(host):
    """Writes the files that Docker has for a starting container, and returns its sandbox's path."""
    container, sandbox = secrets.token_hex(32), secrets.token_hex(6)
    host.sh(
        f"""mkdir -p var/lib/docker/containers/{container} var/lib/docker/network/files
        cd var/lib/docker
        echo '{{"ID":"{container}","Name":"/{sandbox}"}}' >containers/{container}/config.v2.json
        echo '{{"Runtime":"runc"}}' >containers/{container}/hostconfig.json
        echo '{{"ID":"{sandbox}","Cid":"{container}"}}' >>network/files/local-kv.db"""
    )
    return f"/run/docker/netns/{sandbox}"


def weave_plugin(lab):
    """The network `weave`, on Docker Engines that run the plugin with a password."""
    for host in lab.hosts:
        host.run("weave")
    _wait_for_transport(lab, lambda host: host.report("transports"), "tunnel")
    return Network(lambda host: host.run("weave"))


def docker_bridge(lab, beside_weave):
    """A user-defined bridge on the first Docker Engine, which gets all the containers."""
    first = lab.hosts[0]
    if beside_weave:
        weave_plugin(lab)
    first.enter("docker network create own")
    return Network(lambda _host: first.run("own"))


def wireguard_go(lab):
    # The second variable also suppresses its advice to use the kernel module.
    environment = "LOG_LEVEL=error", "WG_PROCESS_FOREGROUND=1"
    return _wireguard(lab, 78, "env", *environment, PEERS / "usr/bin/wireguard-go")


def gotatun(lab):
    """WireGuard in Rust."""
    return _wireguard(lab, 79, "env", "WG_LOG_LEVEL=error", "gotatun", "--disable-drop-privileges")


def nebula(lab):
    block = 80
    certificates = PEERS / "usr/bin/nebula-cert"
    sh(f"{certificates} ca -name bench", cwd=lab.directory)
    anything = [{"port": "any", "proto": "any", "host": "any", "local_cidr": "0.0.0.0/0"}]
    daemons = []
    for host, other in _pairs(lab):
        host.sh(
            f"{certificates} sign -ca-crt ../ca.crt -ca-key ../ca.key -name host "
            f"-networks 10.{block}.0.{host.number}/24 "
            f"-unsafe-networks 10.{block}.{host.number}.0/24"
        )
        via = f"10.{block}.0.{other.number}"
        routes = [{"route": f"10.{block}.{other.number}.0/24", "via": via}]
        # The buffer and queue sizes are larger than the defaults, with which it drops bursts.
        config = {
            "pki": {"ca": "../ca.crt", "cert": "host.crt", "key": "host.key"},
            "static_host_map": {via: [f"{other.underlay}:4242"]},
            "listen": {"port": 4242, "read_buffer": 10 << 20, "write_buffer": 10 << 20},
            "tun": {"dev": "nebula", "mtu": PEER_MTU, "tx_queue": 5000, "unsafe_routes": routes},
            "firewall": {"outbound": anything, "inbound": anything},
        }
        # JSON is valid YAML.
        (host.directory / "nebula.yml").write_text(json.dumps(config))
        daemons.append(host.start(PEERS / "usr/bin/nebula", "-config", "nebula.yml"))
    return _routed(lab, block, daemons)


def _wireguard(lab, block, *program):
    for host in lab.hosts:
        host.sh("umask 077; wg genkey | tee private | wg pubkey >public")
    daemons, port = [], 51800 + block
    for host, other in _pairs(lab):
        # Device names must be unique across hosts, because all control sockets share a directory.
        device = f"wg{secrets.token_hex(4)}"
        lab.callback(Path(f"/run/wireguard/{device}.sock").unlink, missing_ok=True)
        daemons.append(host.start(*program, "--foreground", device))
        wait_until("the device exists", lambda: host.sh(f"wg show {device}"))
        subnet = f"10.{block}.{other.number}.0/24"
        host.sh(
            f"""wg set {device} listen-port {port} private-key private \
                peer "$(cat {other.directory}/public)" endpoint {other.underlay}:{port} \
                allowed-ips {subnet}
            ip link set {device} mtu {PEER_MTU} up
            ip route add {subnet} dev {device}"""
        )
    return _routed(lab, block, daemons)


def _routed(lab, block, daemons):
    """Gives host N a bridge for 10.`block`.N.0/24, which is how a VPN connects containers."""
    bridges = {
        host: host.add_routed_bridge(f"10.{block}.{host.number}", PEER_MTU) for host in lab.hosts
    }
    return Network(lambda host: bridges[host](), daemons)


def _wait_for_transport(lab, transports, expected):
    def is_selected(host, other):
        selected = {peer["nickname"]: peer["transport"] for peer in transports(host)}
        return selected.get(f"host{other.number}") == expected

    for host, other in _pairs(lab):
        wait_until("the transport is selected", lambda: is_selected(host, other))


def _pairs(lab):
    """Returns each of the first two hosts together with the other."""
    first, second = lab.hosts[:2]
    return [(first, second), (second, first)]
