"""Simulated hosts: network namespaces, the link between them, and their processes."""

import contextlib
import ctypes
import itertools
import os
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from enum import Enum
from pathlib import Path

# Seconds until `wait_until` gives up.
TIMEOUT = 60
# A veth device uses GRO only if its peer has TSO disabled (Linux, `veth_skb_is_eligible_for_gro`).
NO_SEGMENTATION_OFFLOAD = (
    "tso off tx-udp-segmentation off tx-udp_tnl-segmentation off tx-udp_tnl-csum-segmentation off"
)
LIBC = ctypes.CDLL(None, use_errno=True)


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


def sh(script, **options):
    """Runs a shell script and returns its output. Raises BenchError if a command fails."""
    result = subprocess.run(
        ["sh", "-ec", script], stdin=subprocess.DEVNULL, capture_output=True, text=True, **options
    )
    if result.returncode != 0:
        raise BenchError(f"`{script}` failed: {result.stdout}{result.stderr}")
    return result.stdout.strip()


def wait_until(what, condition):
    """Polls until `condition` returns a true value without a BenchError, and returns that value."""
    deadline, cause = time.monotonic() + TIMEOUT, ""
    while time.monotonic() < deadline:
        try:
            if value := condition():
                return value
        except BenchError as error:
            cause = f": {error}"
        time.sleep(0.05)
    raise BenchError(f"timed out waiting until {what}{cause}")


class Namespace:
    """A network namespace, which is deleted with its lab."""

    def __init__(self, lab, name):
        self.name = f"{lab.name}{name}"
        self.directory = lab.directory / name
        self._lab = lab
        self.directory.mkdir()
        sh(f"ip netns add {self.name}")
        lab.callback(sh, f"ip netns del {self.name}")
        self.sh("ip link set lo up")

    def sh(self, script):
        """Runs a shell script in the namespace and its directory."""
        environment = dict(os.environ, SCRIPT=script)
        command = f'ip netns exec {self.name} sh -ec "$SCRIPT"'
        try:
            return sh(command, env=environment, cwd=self.directory)
        except BenchError as error:
            raise BenchError(str(error).replace(command, script)) from None

    def start(self, *argv):
        """Starts a process that ends with the lab at the latest. Only its errors are shown."""
        process = subprocess.Popen(
            ["ip", "netns", "exec", self.name, *map(str, argv)],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            cwd=self.directory,
        )
        self._lab.callback(stop, process)
        return process

    def call(self, function, *arguments):
        """Calls a function on a new thread in the namespace."""

        def enter_and_call():
            with open(f"/run/netns/{self.name}") as namespace:
                if LIBC.setns(namespace.fileno(), 0) != 0:
                    raise OSError(ctypes.get_errno(), f"failed to enter {self.name}")
            return function(*arguments)

        with ThreadPoolExecutor(1) as thread:
            return thread.submit(enter_and_call).result()


def stop(process):
    """Kills a process and waits for it."""
    process.kill()
    process.wait()


class Host(Namespace):
    """A host. Hosts are numbered from 1."""

    def __init__(self, lab, number):
        super().__init__(lab, f"h{number}")
        self.number = number
        self.underlay = f"192.168.77.{number}"
        # Its address on the network under test.
        self.overlay = f"10.77.0.{number}"


class Lab(contextlib.ExitStack):
    """The hosts of one scenario. Leaving the context removes all that was created for them."""

    _numbers = itertools.count()

    def __init__(self):
        super().__init__()
        self.name = f"wb{os.getpid()}x{next(self._numbers)}"
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.hosts = []

    def add_hosts(self, count, link):
        """Creates the hosts and connects them."""
        self.hosts = [Host(self, number) for number in range(1, count + 1)]
        if count == 2 and link != Link.LOSSY:
            self.hosts[0].sh(f"ip link add eth0 type veth peer eth0 netns {self.hosts[1].name}")
        else:
            self._add_switch(link)
        for host in self.hosts:
            host.sh(f"ip address add {host.underlay}/24 dev eth0; ip link set eth0 up")
            if link != Link.PLAIN:
                host.sh(f"ethtool -K eth0 {NO_SEGMENTATION_OFFLOAD} gro on")

    def _add_switch(self, link):
        switch = Namespace(self, "switch")
        switch.sh("ip link add br0 up type bridge")
        for host in self.hosts:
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
