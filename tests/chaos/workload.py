"""The operations that users perform: choosing them at random, and running them."""

import re
import threading
import time
from collections import defaultdict
from dataclasses import dataclass, replace

from .cluster import (
    ATTACH_NETWORK,
    CONTAINERS,
    DEFAULT_NETWORK,
    DOCKER_VIA_PROXY,
    DUAL_STACK_NETWORK,
    FIXED_SERVICE,
    MANAGER,
    PRIVATE_PORT,
    PROTECTED,
    PROXY_CONTAINERS,
    PROXY_NETWORK,
    PUBLISHED_PORTS,
    STATIC_ADDRESSES,
    TRUSTED,
    USER_NETWORKS,
    ipv4_subnet,
)
from .faults import RESTARTING
from .lab import HOST_COUNT, parallel

# Relative frequencies of the operations on an existing container.
CONTAINER_OPERATIONS = {"rm": 5, "restart": 3, "stop-start": 2, "link": 4, "attach": 3, "detach": 1}
# The share of the operations on services that replace the tasks with fixed addresses.
FIXED_SERVICE_SHARE = 0.2
# An operation is retried once per second while its host, dockerd or the proxy is down, so that it
# reaches them while they recover. The longest fault lasts 35 s.
MAX_ATTEMPTS = 40
UNAVAILABLE = (
    "Is the docker daemon running",
    "if the daemon is running",
    "/run/docker.sock: Connection refused",
    "lab.sh up",
)
# The client's errors if dockerd has exited.
LOST_ENGINE = re.compile(r"error during connect|unexpected EOF")
# Docker's errors if it cannot reach the plugin, and the driver's for Docker's retry in that case
# (tests/findings/docker_repeats_a_plugin_call_without_its_contents.sh). A paused daemon
# finds that its own deadline for the call has passed.
LOST_PLUGIN = re.compile(
    r'Post "http://[^"]*/(Network|Ipam)Driver\.\w+"|plugin \S+ (found but disabled|not found)'
    r"|Docker retried this call with an empty body"
    r"|weave: (Network|Ipam)Driver\.\w+: timed out after"
)


@dataclass(frozen=True)
class Operation:
    """A shell command for one host. Operations on the same target never overlap."""

    host: int
    kind: str
    target: str
    command: str
    # The network of a `connect` or `disconnect`.
    network: str = ""


def run_container(name, network, restart="no"):
    """Replaces a container with a new one."""
    command = _replace(name, "docker", f"--network {network} --restart {restart}")
    return Operation(CONTAINERS[name], "run", name, command)


def run_via_proxy(name, weave_cidr, restart="no"):
    """Replaces a container with one that is created through the API proxy."""
    variable = f"-e 'WEAVE_CIDR={weave_cidr}'" if weave_cidr else ""
    command = _replace(name, DOCKER_VIA_PROXY, f"{variable} --restart {restart}")
    return Operation(CONTAINERS[name], "proxy run", name, command)


def create_service(network, replicas):
    """Creates the one service of a network."""
    name = _service_name(network)
    command = (
        f"docker service create -d --no-resolve-image --name {name} --network {network} "
        f"--restart-delay 2s --replicas {replicas} lab answer 1"
    )
    return Operation(MANAGER, "service create", name, command)


def _replace(name, docker, flags):
    command = "answer 0"
    if name in STATIC_ADDRESSES:
        flags += f" --ip {STATIC_ADDRESSES[name]}"
    if name in PUBLISHED_PORTS:
        flags += f" --label works.weave.publish={PUBLISHED_PORTS[name]}:80"
    if name in PROTECTED:
        sources = ["*:80", "*:80/udp", *(f"{client}:{PRIVATE_PORT}" for client in TRUSTED)]
        flags += f" --label 'works.weave.allow={','.join(sources)}'"
        listener = f"/usr/bin/socat TCP6-LISTEN:{PRIVATE_PORT},fork,reuseaddr PIPE"
        command = f"sh -c '{listener} & exec {command}'"
    return f"docker rm -f {name} 2>/dev/null; {docker} run -d --name {name} {flags} lab {command}"


def _service_name(network):
    return f"svc-{network}"


class OperationGenerator:
    """Chooses operations that make sense if all earlier ones have succeeded.

    It never sees their results, so the sequence depends on the seed alone.
    """

    def __init__(self, rng, cluster):
        self._rng = rng
        self._cluster = cluster
        self._services = set()
        # The networks of each existing container.
        self._networks = {}

    def next(self):
        generators = [self._container, self._service, self._expose, self._recreate_network]
        weights = [63, 25 if self._cluster.swarm else 0, 6, 5]
        return self._rng.choices(generators, weights)[0]()

    def _container(self):
        name = self._rng.choice(list(CONTAINERS))
        if name not in self._networks:
            return self._run(name)
        kinds, weights = zip(*CONTAINER_OPERATIONS.items())
        kind = self._rng.choices(kinds, weights)[0]
        if kind == "link":
            return self._connect_or_disconnect(name)
        if kind == "rm":
            del self._networks[name]
        docker = DOCKER_VIA_PROXY if name in PROXY_CONTAINERS else "docker"
        pause = self._rng.randint(0, 3)
        commands = {
            "rm": f"{docker} rm -f {name}",
            "restart": f"{docker} restart -t 1 {name}",
            "stop-start": f"{docker} stop -t 1 {name}; sleep {pause}; {docker} start {name}",
            "attach": f"weave attach net:{ipv4_subnet(ATTACH_NETWORK)} {name}",
            "detach": f"weave detach net:{ipv4_subnet(ATTACH_NETWORK)} {name}",
        }
        return Operation(CONTAINERS[name], kind, name, commands[kind])

    def _run(self, name):
        restart = self._rng.choice(["no", "always"])
        if name in PROXY_CONTAINERS:
            self._networks[name] = set()
            return run_via_proxy(name, self._weave_cidr(name), restart)
        network = DEFAULT_NETWORK if name in STATIC_ADDRESSES else self._network_for(name)
        self._networks[name] = {network}
        operation = run_container(name, network, restart)
        return replace(operation, command=self._on_network(network, operation.command))

    def _weave_cidr(self, name):
        fixed = f"10.32.200.{list(PROXY_CONTAINERS).index(name) + 1}/12"
        other = f"net:{ipv4_subnet(PROXY_NETWORK)}"
        return self._rng.choice(["", fixed, other, f"net:default {other}", f"{other} {fixed}"])

    def _connect_or_disconnect(self, name):
        network = self._network_for(name)
        kind = "disconnect" if network in self._networks[name] else "connect"
        self._networks[name] ^= {network}
        command = self._on_network(network, f"docker network {kind} {network} {name}")
        return Operation(CONTAINERS[name], kind, name, command, network)

    def _network_for(self, name):
        networks = [*USER_NETWORKS, DUAL_STACK_NETWORK]
        # Containers stay on the networks that their WEAVE_CIDR or their static address asks for.
        if name not in PROXY_CONTAINERS and name not in STATIC_ADDRESSES:
            networks += [DEFAULT_NETWORK] * 2
        return self._rng.choice(networks)

    def _on_network(self, network, command):
        """Standalone hosts create their networks on demand."""
        if self._cluster.swarm or network == DEFAULT_NETWORK:
            return command
        return f"{self._cluster.ensure_network(network)}; {command}"

    def _service(self):
        if self._rng.random() < FIXED_SERVICE_SHARE:
            command = f"docker service update -d --force --no-resolve-image {FIXED_SERVICE}"
            return Operation(MANAGER, "service update", FIXED_SERVICE, command)
        network = self._rng.choice(USER_NETWORKS)
        name, replicas = _service_name(network), self._rng.randint(1, 4)
        if name not in self._services:
            self._services.add(name)
            operation = create_service(network, replicas)
            command = f"{self._cluster.ensure_network(network)}; {operation.command}"
            return replace(operation, command=command)
        arguments = {
            "scale": f"-d {name}={replicas}",
            "update": f"-d --force --no-resolve-image {name}",
            "rm": name,
        }
        verb = self._rng.choices(list(arguments), [2, 2, 1])[0]
        if verb == "rm":
            self._services.remove(name)
        command = f"docker service {verb} {arguments[verb]}"
        return Operation(MANAGER, f"service {verb}", name, command)

    def _expose(self):
        host = self._rng.randint(1, HOST_COUNT)
        verb = self._rng.choice(["expose", "hide"])
        subnet = ipv4_subnet(self._rng.choice([DEFAULT_NETWORK, ATTACH_NETWORK]))
        return Operation(host, verb, f"host{host}", f"weave {verb} net:{subnet}")

    def _recreate_network(self):
        host = MANAGER if self._cluster.swarm else self._rng.randint(1, HOST_COUNT)
        network = self._rng.choice(USER_NETWORKS)
        command = f"docker network rm {network}; {self._cluster.ensure_network(network)}"
        return Operation(host, "network recreate", f"{network}@host{host}", command)


class Workload:
    """Runs operations, and remembers the outcomes that the invariants depend on.

    Operations are expected to fail during faults; only the state that they leave behind counts.
    """

    def __init__(self, lab):
        self._lab = lab
        self._locks = defaultdict(threading.Lock)
        # The operations that have started and not yet returned.
        self.running = set()
        # The ids of the containers whose creation the proxy has confirmed to the client.
        self.created_via_proxy = set()
        # The containers that may own an address from `weave attach`, which lasts until `rm`.
        self.attached = set()
        # (kind, container, network) for each `connect` or `disconnect` of this round that has
        # failed because a fault stopped the plugin, or dockerd.
        self.lost_plugin, self.lost_engine = set(), set()

    def start_round(self):
        """From now on, the failures of earlier rounds explain nothing."""
        self.lost_plugin, self.lost_engine = set(), set()

    def perform(self, operation):
        """Runs an operation and returns whether it succeeded."""
        with self._locks[operation.target]:
            self.running.add(operation)
            try:
                return self._perform(operation)
            finally:
                self.running.discard(operation)

    def start_stopped_containers(self):
        """Starts the containers that a fault left stopped, so that later rounds have enough."""

        def start(host):
            stopped = "docker ps -a -f name=^h -f status=exited -f status=created"
            result = host.run(f"{stopped} --format '{{{{.Names}}}}' | xargs -r docker start")
            self._lab.log(f"{host} start stopped containers: {result}")

        parallel(start, self._lab.hosts)

    def _perform(self, operation):
        host = self._lab.host(operation.host)
        label = f"{host} {operation.kind} {operation.target}"
        self._lab.log(f"{label} begins: {operation.command.split('; ')[-1]}")
        if operation.kind == "attach":
            self.attached.add(operation.target)
        for _ in range(MAX_ATTEMPTS):
            start = time.monotonic()
            result = host.run(operation.command)
            if not result.ok and operation.network:
                self._record_interruption(operation, start, result.output)
            if result.ok or not any(text in result.output for text in UNAVAILABLE):
                break
            self._lab.sleep(1)
        if not result.ok:
            self._lab.log(f"{label} failed: {result.output[-400:]!r}")
            return False
        self._lab.log(f"{label} succeeded")
        if operation.kind in ("rm", "run", "proxy run"):
            self.attached.discard(operation.target)
        if operation.kind == "proxy run":
            self.created_via_proxy.update(re.findall("[0-9a-f]{64}", result.output))
        return True

    def _record_interruption(self, operation, start, error):
        """Records a failure if a fault explains it. A driver that hangs causes the same errors."""
        host, now = self._lab.host(operation.host), time.monotonic()
        faults = {span.kind for span in host.faults if span.overlaps(start, now)}
        link = (operation.kind, operation.target, operation.network)

        if LOST_PLUGIN.search(error) and faults & {*RESTARTING, "pause daemon"}:
            self.lost_plugin.add(link)
        if LOST_ENGINE.search(error) and "kill dockerd" in faults:
            self.lost_engine.add(link)
