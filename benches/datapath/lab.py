"""Simulated hosts: network namespaces, the link between them, and their processes."""

import contextlib
import itertools
import os
import shlex
import signal
import subprocess
import tempfile
import time
from enum import Enum
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
# Seconds until a command or `wait_until` gives up.
TIMEOUT = 30
# A veth device uses GRO only if its peer has TSO disabled (Linux, `veth_skb_is_eligible_for_gro`).
NO_SEGMENTATION_OFFLOAD = (
    "tso off tx-udp-segmentation off tx-udp_tnl-segmentation off tx-udp_tnl-csum-segmentation off"
)
# Docker installs these on every host. They turn on connection tracking for all of its traffic.
DOCKER_NAT_RULES = """*nat
:DOCKER - [0:0]
-A PREROUTING -m addrtype --dst-type LOCAL -j DOCKER
-A OUTPUT ! -d 127.0.0.0/8 -m addrtype --dst-type LOCAL -j DOCKER
-A POSTROUTING -s 172.17.0.0/16 ! -o docker0 -j MASQUERADE
-A DOCKER -i docker0 -j RETURN
COMMIT"""


class BenchError(Exception):
    """A step that the benchmark depends on has failed."""


class Link(Enum):
    """The kind of link between the hosts."""

    # A default veth link, over which GSO super-frames pass without segmentation.
    PLAIN = "plain"
    # Carries individual packets like a physical link, with GRO on the receiver.
    WIRE = "wire-like"
    # Like WIRE, but drops packets to the second host at random.
    LOSSY = "wire-like, 1 % loss"


def sh(script, prefix=(), timeout=TIMEOUT, **options):
    """Runs a shell script and returns its output. Raises BenchError if it fails or hangs."""
    process = subprocess.Popen(
        [*prefix, "sh", "-ec", script],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        process_group=0,
        **options,
    )
    try:
        output, errors = process.communicate(timeout=timeout)
    except subprocess.TimeoutExpired:
        raise BenchError(f"`{script}` did not finish within {timeout} s") from None
    finally:
        if process.returncode is None:
            os.killpg(process.pid, signal.SIGTERM)
            process.wait()
    if process.returncode != 0:
        raise BenchError(f"`{script}` failed: {output}{errors}")
    return output.strip()


def wait_until(what, condition):
    """Polls until `condition` returns a true value without a BenchError, and returns that value."""
    start, cause = time.monotonic(), ""
    while (waited := time.monotonic() - start) < TIMEOUT:
        try:
            if value := condition():
                return value
        except BenchError as error:
            cause = f": {error}"
        time.sleep(0.005 + min(waited / 5, 0.2))
    raise BenchError(f"timed out waiting until {what}{cause}")


class Place:
    """A host or a container, in which programs run. `prefix` is the command that enters it."""

    def __init__(self, lab, name, prefix):
        self.lab = lab
        self.name = f"{lab.name}{name}"
        self.directory = lab.directory / name
        self.directory.mkdir()
        self.prefix = prefix

    def sh(self, script):
        """Runs a shell script here, in this place's directory."""
        return sh(script, self.prefix, cwd=self.directory)

    def start(self, *argv):
        """Starts a process that ends with the lab. Only its errors are shown."""
        process = self._spawn(argv, stderr=None)
        self.lab.callback(_stop, process)
        return process

    @contextlib.contextmanager
    def running(self, *argv):
        """Runs a process for the duration of the context, and fails if it exits earlier."""
        process = self._spawn(argv, stderr=subprocess.PIPE)
        try:
            yield
            has_exited = process.poll() is not None
        finally:
            process.kill()
            _, errors = process.communicate()
        if has_exited:
            raise BenchError(f"`{shlex.join(map(str, argv))}` exited early: {errors}")

    def _spawn(self, argv, stderr):
        return subprocess.Popen(
            [*self.prefix, *map(str, argv)],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=stderr,
            text=True,
            cwd=self.directory,
        )


def _stop(process):
    process.kill()
    process.wait()


class Namespace(Place):
    """A network namespace, which is deleted with its lab."""

    def __init__(self, lab, name):
        super().__init__(lab, name, ["ip", "netns", "exec", f"{lab.name}{name}"])
        sh(f"ip netns add {self.name}")
        lab.callback(sh, f"ip netns del {self.name}")
        self.sh("ip link set lo up")


class Host(Namespace):
    """A host with Docker's NAT rules, but no Docker Engine. Hosts are numbered from 1."""

    def __init__(self, lab, number):
        super().__init__(lab, f"h{number}")
        self.number = number
        self.underlay = f"192.168.77.{number}"
        self.sh(f"echo '{DOCKER_NAT_RULES}' | iptables-restore; sysctl -q net.ipv4.ip_forward=1")

    def add_container(self, interface, address):
        """Creates a container, and makes one of this host's interfaces its `eth0`."""
        container = Namespace(self.lab, f"c{next(self.lab.serials)}")
        container.address = address
        self.sh(f"ip link set {interface} netns {container.name} name eth0")
        container.sh(f"ip address add {address}/24 dev eth0; ip link set eth0 up")
        return container

    def add_host_container(self):
        """Creates a container that shares this host's network."""
        container = Place(self.lab, f"c{next(self.lab.serials)}", self.prefix)
        container.address = self.underlay
        return container

    def add_routed_bridge(self, prefix, mtu):
        """Creates a bridge for `prefix`.0/24, and returns a function that adds a container."""
        self.sh(
            f"ip link add routed mtu {mtu} up type bridge; ip address add {prefix}.1/24 dev routed"
        )

        def add_container():
            serial = next(self.lab.serials)
            self.sh(
                f"ip link add v{serial} mtu {mtu} master routed up type veth peer new mtu {mtu}"
            )
            container = self.add_container("new", f"{prefix}.{serial}")
            container.sh(f"ip route add default via {prefix}.1")
            return container

        return add_container


class Lab(contextlib.ExitStack):
    """A set of hosts. Leaving the context removes all that was created for them."""

    _numbers = itertools.count()

    def __init__(self):
        super().__init__()
        self.name = f"wb{os.getpid()}x{next(self._numbers)}"
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.hosts = []
        # For the names and addresses of containers.
        self.serials = itertools.count(2)


def add_hosts(lab, count=2, link=Link.PLAIN):
    """Creates the hosts of a lab and connects them."""
    lab.hosts = [Host(lab, number) for number in range(1, count + 1)]
    if count == 2 and link != Link.LOSSY:
        lab.hosts[0].sh(f"ip link add eth0 type veth peer eth0 netns {lab.hosts[1].name}")
    else:
        _add_switch(lab, link)
    for host in lab.hosts:
        host.sh(f"ip address add {host.underlay}/24 dev eth0; ip link set eth0 up")
        if link != Link.PLAIN:
            host.sh(f"ethtool -K eth0 {NO_SEGMENTATION_OFFLOAD} gro on")


def _add_switch(lab, link):
    switch = Namespace(lab, "switch")
    switch.sh("ip link add br0 up type bridge")
    for host in lab.hosts:
        port = f"p{host.number}"
        switch.sh(f"ip link add {port} up master br0 type veth peer eth0 netns {host.name}")
        if link != Link.PLAIN:
            switch.sh(f"ethtool -K {port} {NO_SEGMENTATION_OFFLOAD} gro off")
    if link == Link.LOSSY:
        switch.sh(
            """nft 'add table netdev loss
            add chain netdev loss there { type filter hook ingress device p1 priority 0; }
            add rule netdev loss there numgen random mod 100 < 1 drop'"""
        )
