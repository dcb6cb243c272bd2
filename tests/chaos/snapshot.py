"""The state of all hosts according to the kernel, to Docker and to the daemon.

A snapshot is not atomic: containers may start and stop while it is taken. `convergence` therefore
only counts violations that persist over several snapshots.
"""

import contextlib
import fcntl
import json
import socket
import struct
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_interface
from urllib.parse import quote

from .cluster import MANAGER, SUBNETS, network_of
from .lab import Host, LabError, parallel

# From linux/sockios.h.
SIOCGIFADDR, SIOCGIFHWADDR = 0x8915, 0x8927
SERVICE_LABEL = "com.docker.swarm.service.name"
FINISHED_TASK_STATES = {"complete", "shutdown", "failed", "rejected", "orphaned"}


class Unavailable(Exception):
    """Docker or the daemon of a host does not respond."""

    def __init__(self, host, cause):
        super().__init__(str(cause))
        self.host = host


@dataclass(eq=False)
class Container:
    """A running container."""

    host: Host
    # The output of `docker inspect`.
    details: dict
    # Its interfaces on the networks under test, according to the kernel.
    interfaces: list = field(default_factory=list)

    @property
    def id(self):
        return self.details["Id"]

    @property
    def name(self):
        return self.details["Name"].lstrip("/")

    @property
    def pid(self):
        return self.details["State"]["Pid"]

    @property
    def service(self):
        """The name of its swarm service, or None."""
        return self.details["Config"]["Labels"].get(SERVICE_LABEL)

    @property
    def addresses(self):
        """Its addresses according to the kernel."""
        return [address for interface in self.interfaces for address in interface.addresses]

    @property
    def docker_addresses(self):
        """Its addresses according to Docker."""
        networks = self.details["NetworkSettings"]["Networks"].values()
        fields = [
            network[key] for network in networks for key in ("IPAddress", "GlobalIPv6Address")
        ]
        return _under_test(ip_address(text) for text in fields if text)


@dataclass(eq=False)
class Interface:
    """A container's interface on one of the networks under test."""

    container: Container
    device: str
    mac: str
    ipv4: IPv4Address
    ipv6: list[IPv6Address]

    @property
    def network(self):
        return network_of(self.ipv4)

    @property
    def addresses(self):
        return [self.ipv4, *self.ipv6]


@dataclass
class DockerEndpoint:
    """An endpoint that `docker network inspect` lists."""

    id: str
    mac: str
    addresses: list


@dataclass
class HostState:
    """Everything that was read from one host."""

    host: Host
    engine_version: str
    # The daemon's /report, and the warnings of its /healthz.
    report: dict
    warnings: list[str]
    containers: list[Container]
    # The names of all containers by ID, including those that are not running.
    container_names: dict[str, str]
    # The names of Docker's networks.
    networks: set[str]
    # Endpoints that Docker lists although no running container has them. The daemon may keep or
    # reclaim their resources. See tests/findings/endpoint_outlives_its_container.sh.
    stale_endpoints: list[DockerEndpoint]
    # The host's own addresses from `weave expose`.
    exposed: list[IPv4Address]
    # The output of `ip link` on the host, and of `ip link` and `bridge fdb` in the netns `weave`.
    host_links: list[dict]
    links: list[dict]
    fdb: list[dict]
    # The names of the network namespaces.
    namespaces: list[str]

    @property
    def used_addresses(self):
        """The addresses that are configured on an interface."""
        return self.exposed + [a for container in self.containers for a in container.addresses]

    @property
    def stale_addresses(self):
        return [address for endpoint in self.stale_endpoints for address in endpoint.addresses]

    @property
    def bridges(self):
        """The bridges of the networks, without those of the gateways' transit segments."""
        transit = {link.get("master") for link in self.links if link["ifname"].startswith("vpgw-")}
        names = [link["ifname"] for link in self.links]
        return [name for name in names if name.startswith("br-") and name not in transit]


@dataclass
class Snapshot:
    """The state of all hosts, and the swarm's services and tasks as Docker's API returns them."""

    hosts: list[HostState]
    services: list[dict]
    tasks: list[dict]

    @property
    def containers(self):
        return [container for state in self.hosts for container in state.containers]

    @property
    def interfaces(self):
        return [interface for container in self.containers for interface in container.interfaces]

    @property
    def warnings(self):
        return [warning for state in self.hosts for warning in state.warnings]

    @property
    def swarm_addresses(self):
        """The addresses that the swarm has assigned to services and unfinished tasks."""
        addresses = [address for service in self.services for address in virtual_ips(service)]
        for task in self.tasks:
            if task["Status"]["State"] not in FINISHED_TASK_STATES:
                addresses += task_addresses(task)
        return addresses

    def started_without_task(self, interface):
        """Whether its host chose the address: tests/findings/timed_out_attachment_is_reused.sh."""
        container = interface.container
        if container.service:
            return False

        for task in self.tasks:
            owner = task["Spec"].get("NetworkAttachmentSpec", {}).get("ContainerID")
            if owner == container.id and interface.ipv4 in task_addresses(task):
                return False
        return "attaching to network failed" in container.host.dockerd_log()


def take(lab, cluster):
    """Reads the state of all hosts. Raises Unavailable."""
    hosts = parallel(_read_host, lab.hosts)
    if not cluster.swarm:
        return Snapshot(hosts, services=[], tasks=[])
    manager = lab.host(MANAGER)
    # The swarm represents a standalone container on one of its networks as an "attachment" task.
    runtimes = quote(json.dumps({"runtime": ["container", "attachment"]}))
    with _reading(manager):
        return Snapshot(
            hosts, manager.docker("/services"), manager.docker(f"/tasks?filters={runtimes}")
        )


def task_addresses(task):
    """The addresses that the swarm has assigned to a task."""
    return [
        ip_interface(text).ip
        for attachment in task.get("NetworksAttachments", [])
        for text in attachment.get("Addresses", [])
    ]


def virtual_ips(service):
    """The virtual IPs that the swarm has allocated to a service."""
    entries = service["Endpoint"].get("VirtualIPs", [])
    return [ip_interface(entry["Addr"]).ip for entry in entries if entry.get("Addr")]


def own_addresses():
    """The addresses under test in the network namespace of the calling thread."""
    return {address for interface in _read_interfaces(None) for address in interface.addresses}


@contextlib.contextmanager
def _reading(host):
    try:
        yield
    except (OSError, LabError) as error:
        raise Unavailable(host, error) from error


def _read_host(host):
    with _reading(host):
        engine_version = host.docker("/version")["Version"]
        report = json.loads(host.status("/report"))
        warnings = host.status("/healthz").splitlines()[1:]
        containers = _read_containers(host)
        listed = host.docker("/containers/json?all=1")
        networks = [n for n in host.docker("/networks") if n["Name"] in SUBNETS]
        endpoints = [e for network in networks for e in _read_endpoints(host, network["Id"])]
        # The kernel warns on stderr if a device changes during a dump.
        commands = "ip -j address && ip -j -n weave link && bridge -j -n weave fdb"
        commands += " && ip -j netns list"
        output = host.run(f"({commands}) 2>/dev/null").require()
    for component in ("mesh", "ipam", "dns"):
        if report[component] is None:
            raise Unavailable(host, f"the daemon has not started its {component} component")
    host_links, links, fdb, namespaces = map(json.loads, output.splitlines())
    in_use = {address for container in containers for address in container.addresses}
    host_addresses = [ip_address(a["local"]) for link in host_links for a in link["addr_info"]]
    return HostState(
        host=host,
        engine_version=engine_version,
        report=report,
        warnings=warnings,
        containers=containers,
        container_names={c["Id"]: c["Names"][0].lstrip("/") for c in listed if c["Names"]},
        networks={network["Name"] for network in networks},
        stale_endpoints=[e for e in endpoints if in_use.isdisjoint(e.addresses)],
        exposed=_under_test(host_addresses),
        host_links=host_links,
        links=links,
        fdb=fdb,
        namespaces=[namespace["name"] for namespace in namespaces],
    )


def _read_containers(host):
    containers = []
    for summary in host.docker("/containers/json"):
        # The container may have exited since it was listed. Its pid is then 0, or gone.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            container = Container(host, host.docker(f"/containers/{summary['Id']}/json"))
            container.interfaces = host.in_netns(container.pid, _read_interfaces, container)
            containers.append(container)
    return containers


def _read_endpoints(host, network_id):
    try:
        listed = host.docker(f"/networks/{network_id}")["Containers"] or {}
    except FileNotFoundError:
        return []
    return [
        DockerEndpoint(
            entry["EndpointID"],
            entry["MacAddress"],
            [ip_interface(entry[key]).ip for key in ("IPv4Address", "IPv6Address") if entry[key]],
        )
        for entry in listed.values()
    ]


def _read_interfaces(container):
    """Reads the interfaces of the calling thread's network namespace."""
    with open("/proc/thread-self/net/if_inet6") as file:
        ipv6 = [(row[-1], IPv6Address(int(row[0], 16))) for row in map(str.split, file)]
    interfaces = []
    with socket.socket() as control:
        for _, device in socket.if_nameindex():
            # A `struct ifreq`: 16 bytes of name, followed by a `struct sockaddr`.
            request = struct.pack("40s", device.encode())
            try:
                ipv4 = IPv4Address(fcntl.ioctl(control, SIOCGIFADDR, request)[20:24])
                mac = fcntl.ioctl(control, SIOCGIFHWADDR, request)[18:24].hex(":")
            except OSError:
                continue  # The device has no IPv4 address.
            if network_of(ipv4):
                own_ipv6 = _under_test(address for name, address in ipv6 if name == device)
                interfaces.append(Interface(container, device, mac, ipv4, own_ipv6))
    return interfaces


def _under_test(addresses):
    return [address for address in addresses if network_of(address)]
