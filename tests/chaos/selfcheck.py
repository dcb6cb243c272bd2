"""Proves that every invariant can fail: sabotages a healthy swarm and expects each violation."""

import contextlib
import os
import signal
import socket
import time
from dataclasses import replace

from . import crashes, invariants, resources, snapshot, visitor
from .cluster import (
    ATTACH_NETWORK,
    DEFAULT_NETWORK,
    DUAL_STACK_NETWORK,
    FIXED_SERVICE,
    MANAGER,
    PLAIN_NETWORK,
    PRIVATE_PORT,
    PROXY_SOCKET,
    STATIC_ADDRESSES,
    SUBNETS,
    WITNESS,
    Cluster,
    ipv4_subnet,
)
from .convergence import converge
from .escaper import Escaper
from .intruder import Intruder
from .lab import LabError, Process
from .local_names import LocalNames
from .workload import Operation, Workload, create_service, run_container, run_via_proxy

# Seconds for which a violation has to persist here, in place of the invariant's own limit.
SHORT_LIMIT = 1
# Also lower than in a real run: the sabotage adds no more than the size of the binary.
MAX_MEMORY_GROWTH_KB = 4096
# Seconds until a sabotage must have had its effect. Sessions take a while to time out.
DETECTION_TIMEOUT = 120
FIXTURE = [
    run_container("h1a", DUAL_STACK_NETWORK),
    run_container("h2a", DUAL_STACK_NETWORK),
    run_container("h2c", DUAL_STACK_NETWORK),
    run_container("h2b", DUAL_STACK_NETWORK),
    run_container("h1b", PLAIN_NETWORK),
    run_container("h3a", DEFAULT_NETWORK),
    run_via_proxy("h2p", "10.32.200.1/12"),
    create_service(PLAIN_NETWORK, replicas=2),
]
SABOTAGES = {}


class Target:
    """The swarm that is sabotaged."""

    def __init__(self, lab):
        self.lab = lab
        self.cluster = Cluster(swarm=True, hardened=False)
        self.workload = Workload(lab)
        self.monitor = resources.ResourceMonitor(lab, MAX_MEMORY_GROWTH_KB)
        self.crashes = crashes.CrashMonitor(lab)
        self.watchers = {kind.INVARIANT: kind(lab) for kind in (Intruder, LocalNames)}
        self.watchers[Escaper.INVARIANT] = Escaper(lab, self.cluster)

    def set_up(self):
        self.cluster.set_up(self.lab)
        for watcher in self.watchers.values():
            watcher.start()
        for operation in FIXTURE:
            if not self.workload.perform(operation):
                raise LabError(f"`{operation.command}` failed: see {self.lab.logs}/events.log")

    def check_state(self):
        return invariants.check_state(self.lab, self.cluster, self.workload)[0]

    def check(self, name):
        """Returns the violations of one invariant, from the same functions that a round calls."""
        if name in resources.INVARIANTS:
            violations = self.monitor.check()
        elif name in crashes.INVARIANTS:
            violations = self.crashes.take_violations()
        elif name in self.watchers:
            violations = self.watchers[name].take_violations()
        elif name == invariants.STARTUP:
            violations = invariants.check_startup(self.lab)
        else:
            violations = self.check_state()
        return {violation for violation in violations if violation.invariant == name}

    def container(self, name):
        return next(c for c in snapshot.take(self.lab, self.cluster).containers if c.name == name)

    @contextlib.contextmanager
    def on_host(self, number, command, undo):
        """Runs one command on entry and another on exit."""
        self.lab.host(number).run(command).require()
        yield
        self.lab.host(number).run(undo).require()

    @contextlib.contextmanager
    def relaunching(self, number, command, undo):
        """Like `on_host`, for commands that stop the plugin."""
        with self.lab.host(number).restarting_plugin(), self.on_host(number, command, undo):
            yield

    def repeating(self, number, command):
        """Runs a command again and again, because the daemon restores its rules every two seconds."""
        loop = f"while [ -e /run/sabotage ]; do {command}; sleep 0.05; done"
        start = f"touch /run/sabotage && setsid -f sh -c '{loop}' </dev/null >/dev/null 2>&1"
        return self.on_host(number, start, "rm /run/sabotage")

    def in_container(self, name, command, undo):
        """Like `on_host`, but in the network namespace of a container."""
        container = self.container(name)
        shell = f"nsenter -t {container.pid} -n sh -c"
        return self.on_host(container.host.number, f"{shell} '{command}'", f"{shell} '{undo}'")

    def dropping(self, name, match):
        """Drops a container's outgoing packets, before virtual IPs are translated."""
        rules = (
            "add table inet sabotage; "
            "add chain inet sabotage out { type filter hook output priority raw; }; "
            f"add rule inet sabotage out {match} drop"
        )
        return self.in_container(name, f'nft "{rules}"', "nft delete table inet sabotage")

    def extra_address(self, name, address):
        """Gives a container an address without asking anyone."""
        command = f"ip link add sabotage type bridge && ip address add {address}/32 dev sabotage"
        return self.in_container(name, command, "ip link delete sabotage")


def run(lab):
    """Tries all sabotages and prints a line for each. Returns whether all were detected."""
    names = [function.__name__ for function in invariants.STATE_INVARIANTS]
    names += [invariants.AVAILABILITY, invariants.STARTUP, Intruder.INVARIANT, LocalNames.INVARIANT]
    names += [Escaper.INVARIANT, *resources.INVARIANTS, *crashes.INVARIANTS]
    if missing := set(names) - SABOTAGES.keys():
        raise LabError(f"invariants without a sabotage: {sorted(missing)}")
    return _try_sabotages(lab, names)


def _try_sabotages(lab, names):
    target = Target(lab)
    target.set_up()
    failures = 0
    for name in names:
        _expect_healthy(target, name)
        lab.log(f"SABOTAGE {name}")
        with SABOTAGES[name](target):
            violation = _wait_for_violation(target, name)
        print(f"ok      {violation}"[:160] if violation else f"not ok  [{name}] was not violated")
        failures += violation is None
    _expect_healthy(target, invariants.AVAILABILITY)
    print(f"{len(names) - failures} of {len(names)} invariants detected their sabotage")
    return failures == 0


def _expect_healthy(target, name):
    """Waits until an invariant holds and the previous sabotage has no effect any more."""
    lasting = converge(target.lab, target.check_state).lasting
    lasting |= target.crashes.take_violations() | target.check(name)
    if lasting:
        raise LabError(f"violations without a sabotage: {'; '.join(map(str, sorted(lasting)))}")


def _wait_for_violation(target, name):
    """Returns a lasting violation of an invariant, or None after DETECTION_TIMEOUT."""

    def check():
        return {replace(v, limit=min(v.limit, SHORT_LIMIT)) for v in target.check(name)}

    deadline = time.monotonic() + DETECTION_TIMEOUT
    while time.monotonic() < deadline:
        # A watcher reports each violation only once.
        is_watched = name in target.watchers or name in crashes.INVARIANTS
        lasting = check() if is_watched else converge(target.lab, check).lasting
        if lasting:
            return min(lasting)
        target.lab.sleep(1)
    return None


def sabotage(function):
    """Registers a context manager as the sabotage of the invariant with the same name."""
    SABOTAGES[function.__name__] = function
    return function


@sabotage
def unique_addresses(target):
    return target.extra_address("h2p", target.container("h3a").addresses[0])


@sabotage
def static_addresses(target):
    return target.extra_address("h3a", STATIC_ADDRESSES["h1s"])


@sabotage
def used_addresses_allocated(target):
    return target.extra_address("h3a", "10.32.250.1")


@sabotage
def no_leaked_addresses(target):
    # The container exists, so garbage collection leaves the address alone.
    owner = target.container("h3a").id
    allocate = f"weave ipam allocate {owner} {ipv4_subnet(ATTACH_NETWORK)}"
    return target.on_host(3, allocate, f"weave ipam release {owner}")


@sabotage
@contextlib.contextmanager
def full_mesh(target):
    target.lab.host(3).script("cut").require()
    yield
    target.lab.host(3).script("heal").require()


@sabotage
def removed_hosts(target):
    rename = "weave launch --nickname"
    return target.relaunching(3, f"{rename} {visitor.NICKNAME}", f"{rename} host3")


@sabotage
def complete_ring(target):
    return full_mesh(target)


@sabotage
def no_warnings(target):
    return full_mesh(target)


@sabotage
def container_interfaces(target):
    interface = target.container("h3a").interfaces[0]
    flush = f"nsenter -t {interface.container.pid} -n ip -4 address flush dev {interface.device}"
    return target.on_host(3, flush, "docker restart -t 1 h3a")


@sabotage
def fixed_addresses(target):
    containers = snapshot.take(target.lab, target.cluster).containers
    task = next(container for container in containers if container.service == FIXED_SERVICE)
    return target.extra_address(task.name, "10.105.0.9")


@sabotage
def ipv4_reachability(target):
    return target.dropping("h1a", "udp sport 80")


@sabotage
def ipv6_reachability(target):
    return target.dropping("h1a", "icmpv6 type echo-reply")


@sabotage
def allowed_connections(target):
    return target.dropping("h2c", f"tcp sport {PRIVATE_PORT}")


@sabotage
def denied_connections(target):
    return target.repeating(2, "ip netns exec weave nft flush map bridge weave-policy outputs")


@sabotage
def outbound_policy(target):
    flush = "nsenter --net=$gateway nft flush map ip weave-egress lists"
    return target.repeating(MANAGER, f"for gateway in /run/netns/weave-gw*; do {flush}; done")


@sabotage
def isolation(target):
    """Connects two networks with a cable between their bridges."""
    state = snapshot.take(target.lab, target.cluster).hosts[0]
    first, second = state.bridges[-2:]
    command = (
        "ip -n weave link add cable0 type veth peer name cable1 && "
        f"ip -n weave link set cable0 master {first} up && "
        f"ip -n weave link set cable1 master {second} up"
    )
    return target.on_host(1, command, "ip -n weave link delete cable0")


@sabotage
def services(target):
    service = target.lab.host(MANAGER).docker(f"/services/svc-{PLAIN_NETWORK}")
    virtual_ip = snapshot.virtual_ips(service)[0]
    return target.dropping("h1b", f"ip daddr {virtual_ip}")


@sabotage
def published_ports(target):
    return target.dropping("h1b", "tcp sport 80")


@sabotage
def no_leaked_gateways(target):
    """Adds more gateways than there are networks, because a host need not have all that it may."""
    each = f"seq -f weave-gw-sabotage%g 0 {len(SUBNETS)} | xargs -n 1 ip netns"
    return target.on_host(3, f"{each} add", f"{each} delete")


@sabotage
def names(target):
    """Adds the IPv6 address of one container to the name of another."""
    arguments = f"{target.container('h2a').interfaces[0].ipv6[0]} -h h1a"
    return target.on_host(3, f"weave dns-add {arguments}", f"weave dns-remove {arguments}")


@sabotage
def proxy_serves(target):
    return target.on_host(2, "weave stop-proxy", "weave launch-proxy")


@sabotage
def proxy_addresses(target):
    """Replaces a container's fixed address with another one."""
    reconnect = "docker network disconnect weave h2p && docker network connect --ip {} weave h2p"
    return target.on_host(2, reconnect.format("10.32.200.2"), reconnect.format("10.32.200.1"))


@sabotage
def names_without_flags(target):
    return target.dropping("h2p", "udp dport 53")


@sabotage
def local_names(target):
    return target.dropping("h3a", "ip saddr 127.0.0.1 udp dport 53")


@sabotage
def endpoints(target):
    """Adds an interface that the daemon does not know. It would repair one of its own."""
    return target.extra_address("h3a", "10.32.250.2")


@sabotage
def devices(target):
    return target.on_host(2, "ip link add vethwsabotage type bridge", "ip link delete vethwsabotage")


@sabotage
def forwarding_entries(target):
    links = snapshot.take(target.lab, target.cluster).hosts[0].links
    vxlan = next(
        link["ifname"] for link in links if link["ifname"][:3] == "vx-" and "master" in link
    )
    entry = f"02:00:00:00:00:01 dev {vxlan} dst {target.lab.host(2).address}"
    return target.on_host(1, f"bridge -n weave fdb add {entry}", f"bridge -n weave fdb del {entry}")


@sabotage
@contextlib.contextmanager
def operations_return(target):
    blocked = Operation(1, "wait", "forever", "until [ -e /run/unblock ]; do sleep 1; done")
    job = target.lab.background(target.workload.perform, blocked)
    yield
    target.lab.host(1).run("touch /run/unblock").require()
    job.result()


@sabotage
def availability(target):
    return target.relaunching(3, "weave stop", "weave launch")


@sabotage
def startup(target):
    return availability(target)


@sabotage
@contextlib.contextmanager
def bounded_heap(target):
    """Makes the proxy buffer requests that never end."""
    path = str(target.lab.host(WITNESS).root / PROXY_SOCKET)
    request = b"GET /_ping HTTP/1.1\r\nPadding: " + b"x" * 60_000
    with contextlib.ExitStack() as connections:
        for _ in range(2 * resources.MAX_HEAP_GROWTH_KB * 1024 // len(request)):
            connection = connections.enter_context(socket.socket(socket.AF_UNIX))
            connection.connect(path)
            connection.sendall(request)
        yield


@sabotage
@contextlib.contextmanager
def bounded_memory(target):
    """Rewrites the daemon's private file mappings, which turns them into anonymous memory."""
    host = target.lab.host(WITNESS)
    process = host.root / f"proc/{host.daemon_pid()}"
    with open(process / "mem", "r+b", buffering=0) as memory:
        for mapping in map(str.split, (process / "maps").read_text().splitlines()):
            if mapping[1] in ("r--p", "r-xp") and mapping[4] != "0":
                start, end = (int(address, 16) for address in mapping[0].split("-"))
                content = os.pread(memory.fileno(), end - start, start)
                os.pwrite(memory.fileno(), content, start)
    yield


@sabotage
@contextlib.contextmanager
def bounded_descriptors(target):
    """Holds idle connections to the proxy."""
    path = str(target.lab.host(WITNESS).root / PROXY_SOCKET)
    with contextlib.ExitStack() as connections:
        for _ in range(2 * resources.MAX_DESCRIPTOR_GROWTH):
            connections.enter_context(socket.socket(socket.AF_UNIX)).connect(path)
        yield


@sabotage
@contextlib.contextmanager
def no_panics(target):
    """Prints the panic hook's message while dockerd is down. A reboot then erases the log."""
    host = target.lab.host(3)
    with host.restarting_plugin():
        host.script("dockerd", "kill9").require()
        stderr = host.root / f"proc/{host.daemon_pid()}/fd/2"
        stderr.write_text("thread 'main' panicked at sabotage.rs:1:1:\n")
        host.run("until grep -q sabotage.rs /run/weave/log; do sleep 0.01; done").require()
        host.script("reboot").require()
    yield


@sabotage
@contextlib.contextmanager
def no_crashes(target):
    """Aborts a daemon at a time when it would be allowed to restart."""
    host = target.lab.host(2)
    with host.restarting_plugin(), Process(host, host.daemon_pid()) as daemon:
        daemon.send_signal(signal.SIGABRT)
        yield


@sabotage
@contextlib.contextmanager
def no_restarts(target):
    """Kills a daemon as the OOM killer would, with the signal that the faults also use."""
    host = target.lab.host(1)
    with Process(host, host.daemon_pid()) as daemon:
        daemon.send_signal(signal.SIGKILL)
    yield
