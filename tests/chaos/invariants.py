"""What must be true once all faults are reverted.

The kernel and Docker say what is running; the daemon's behaviour and its report are compared with
that. Each invariant is a generator of findings, and `selfcheck` has a sabotage for each one.
"""

from collections import Counter, defaultdict
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_interface, ip_network
from typing import NamedTuple

from . import probes, snapshot, visitor
from .cluster import (
    ATTACH_NETWORK,
    CONTAINERS,
    DEFAULT_NETWORK,
    DOCKER_VIA_PROXY,
    DOMAIN,
    DUAL_STACK_NETWORK,
    ESCAPER,
    FIXED_ADDRESSES,
    FIXED_NETWORK,
    FIXED_SERVICE,
    OWN_IPAM_NETWORKS,
    PRIVATE_PORT,
    PROTECTED,
    PROXY_SOCKET,
    PUBLISHED_PORTS,
    STATIC_ADDRESSES,
    SUBNETS,
    TRUSTED,
    USER_NETWORKS,
    Cluster,
    ipv4_subnet,
    network_of,
)
from .lab import parallel
from .workload import Workload

# How many seconds a violation may persist. Recovery and garbage collection get two minutes.
RECOVERY_LIMIT = 120
# Safety properties must never be violated. This limit only rules out artefacts of the snapshot.
SAFETY_LIMIT = 15
# One payload that fits into a packet and one that is fragmented, in bytes.
PROBE_SIZES = (10, 1900)
# Twice the largest number of replicas, so that most tasks are tried.
SERVICE_CONNECTIONS = 8
# How the MAC addresses of gateways begin, on a network's segment and on its transit segment.
GATEWAY_MAC_PREFIXES = ("06:75:00:00:00:01", "06:77:")


class Finding(NamedTuple):
    """What an invariant objects to. The subject stays the same as long as the problem does."""

    subject: str
    detail: str
    limit: float = RECOVERY_LIMIT


@dataclass(frozen=True, order=True)
class Violation:
    """A finding of a named invariant. Violations are equal if invariant and subject are."""

    invariant: str
    subject: str
    detail: str = field(compare=False)
    limit: float = field(compare=False, default=RECOVERY_LIMIT)

    def __str__(self):
        return f"[{self.invariant}] {self.subject}: {self.detail}"


class Context(NamedTuple):
    """The input of an invariant."""

    cluster: Cluster
    workload: Workload
    snapshot: snapshot.Snapshot


STATE_INVARIANTS = []
# `check_state` reports the first if it cannot take a snapshot; `check_startup` reports the second.
AVAILABILITY, STARTUP = "availability", "startup"


def check_state(lab, cluster, workload):
    """Checks all STATE_INVARIANTS. Returns the violations, and the snapshot or None."""
    try:
        context = Context(cluster, workload, snapshot.take(lab, cluster))
    except snapshot.Unavailable as error:
        return {Violation(AVAILABILITY, str(error.host), str(error))}, None

    def evaluate(function):
        return {Violation(function.__name__, *finding) for finding in function(context)}

    return set().union(*parallel(evaluate, STATE_INVARIANTS)), context.snapshot


def check_startup(lab):
    """Every host can start a new container on the default network, through the proxy."""
    results = parallel(lambda host: host.run(f"{DOCKER_VIA_PROXY} run --rm lab true"), lab.hosts)
    failures = [(host, result) for host, result in zip(lab.hosts, results) if not result.ok]
    return {Violation(STARTUP, str(host), repr(result.output)) for host, result in failures}


def address_mismatch(container):
    """Returns the addresses that only Docker knows, and those that only the kernel knows."""
    recorded = set(container.docker_addresses)
    configured = {a for a in container.addresses if network_of(a) != ATTACH_NETWORK}
    return recorded - configured, configured - recorded


def invariant(function):
    STATE_INVARIANTS.append(function)
    return function


# Addresses


@invariant
def unique_addresses(context):
    """No address is configured twice."""
    holders = defaultdict(list)
    for state in context.snapshot.hosts:
        for address in state.exposed:
            holders[address].append(str(state.host))
        for container in state.containers:
            for address in container.addresses:
                holders[address].append(container.name)
    for address, names in holders.items():
        if len(names) > 1:
            limit = RECOVERY_LIMIT if _swarm_may_duplicate(context, address) else SAFETY_LIMIT
            yield Finding(str(address), f"configured on {_listing(names)}", limit)


@invariant
def static_addresses(context):
    """Only the containers that ask for a static address get it, even while they are down."""
    for state in context.snapshot.hosts:
        users = {container.name: container.addresses for container in state.containers}
        users[str(state.host)] = state.exposed
        for name, addresses in users.items():
            for address in set(addresses) & set(STATIC_ADDRESSES.values()):
                if STATIC_ADDRESSES.get(name) != address:
                    yield Finding(f"{address} on {name}", "is a static address", SAFETY_LIMIT)


@invariant
def used_addresses_allocated(context):
    """An address that is in use never counts as free."""
    for pool in _pool_usage(context):
        if pool.allocated < len(pool.used):
            # With the addresses in the subject, containers that keep starting between the reads of
            # a snapshot do not add up to one long violation.
            subject = f"{pool.name} ({_listing(pool.used)})"
            detail = f"{len(pool.used)} in use, but only {pool.allocated} allocated"
            yield Finding(subject, detail, SAFETY_LIMIT)


@invariant
def no_leaked_addresses(context):
    """Every allocated address has a user."""
    for pool in _pool_usage(context):
        if pool.allocated > len(pool.used) + pool.reserved:
            detail = (
                f"{pool.allocated} allocated, {len(pool.used)} in use, {pool.reserved} reserved"
            )
            yield Finding(pool.name, detail)


@invariant
def complete_ring(context):
    """Every range of every subnet belongs to exactly one reachable peer."""
    for state in context.snapshot.hosts:
        for status in state.report["ipam"]["subnets"]:
            owned = sum(peer["owned_addresses"] for peer in status["peers"])
            unreachable = status["unreachable_addresses"]
            unowned = status["unaccounted_addresses"]
            if unreachable or unowned or owned > ip_network(status["subnet"]).num_addresses:
                detail = f"{owned} addresses owned, {unreachable} unreachable, {unowned} unowned"
                yield Finding(f"{status['subnet']} on {state.host}", detail)


@invariant
def container_interfaces(context):
    """A container has the addresses that Docker reports for it."""
    for container in context.snapshot.containers:
        if any(address_mismatch(container)):
            recorded, configured = container.docker_addresses, container.addresses
            detail = f"Docker reports {_listing(recorded)}, the kernel {_listing(configured)}"
            yield Finding(container.name, detail)


@invariant
def fixed_addresses(context):
    """A task with the label works.weave.fixed-ip has the address of its slot, and no other."""
    for container in context.snapshot.containers:
        if container.service == FIXED_SERVICE:
            expected = FIXED_ADDRESSES[int(container.name.split(".")[1]) - 1]
            # A task without any address is the business of `container_interfaces`.
            if container.addresses and container.addresses != [expected]:
                detail = f"has {_listing(container.addresses)} instead of {expected}"
                yield Finding(container.name, detail, SAFETY_LIMIT)


# Traffic


@invariant
def ipv4_reachability(context):
    """Containers on one network reach each other, and the right container responds."""

    def probe(source):
        peers = _peers(context, source)
        for size in PROBE_SIZES:
            hostnames = probes.udp_hostnames([peer.ipv4 for peer in peers], size)
            for peer in peers:
                responder = hostnames.get(peer.ipv4)
                if responder != peer.container.details["Config"]["Hostname"]:
                    outcome = f"a response from {responder}" if responder else "no response"
                    yield Finding(_path(source, peer), f"{size} bytes to {peer.ipv4}: {outcome}")

    return _probe_from(context.snapshot.interfaces, probe)


@invariant
def ipv6_reachability(context):
    """Containers on the dual-stack network reach each other over IPv6."""

    def probe(source):
        peers = {address: peer for peer in _peers(context, source) for address in peer.ipv6}
        for size in PROBE_SIZES:
            for address in peers.keys() - probes.ping6(peers, size):
                detail = f"{size} bytes to {address}: no response"
                yield Finding(_path(source, peers[address]), detail)

    return _probe_from([i for i in context.snapshot.interfaces if i.ipv6], probe)


@invariant
def allowed_connections(context):
    """Network policy lets trusted containers connect to the private port of protected ones."""

    def probe(source):
        peers = [peer for peer in _peers(context, source) if peer.container.name in PROTECTED]
        targets = {address: peer for peer in peers for address in peer.addresses}
        for address in targets.keys() - probes.tcp_listeners(targets, PRIVATE_PORT):
            yield Finding(_path(source, targets[address]), f"{address}: no connection")

    trusted = [i for i in context.snapshot.interfaces if i.container.name in TRUSTED]
    return _probe_from(trusted, probe)


@invariant
def isolation(context):
    """Frames do not pass from one network to another."""

    def probe(source):
        # Linux answers ARP requests for the addresses of all its interfaces on each of them.
        members = {source.container} | {peer.container for peer in _peers(context, source)}
        foreign = [i.ipv4 for i in context.snapshot.interfaces if i.container not in members]
        for address in probes.arp(source.device, source.mac, foreign):
            subject = f"{source.container.name} on {source.network} -> {address}"
            yield Finding(subject, "ARP reply from another network", SAFETY_LIMIT)

    return _probe_from(context.snapshot.interfaces, probe)


@invariant
def services(context):
    """Services have all their replicas, and their virtual IPs lead to running tasks."""
    backends = defaultdict(list)
    for interface in context.snapshot.interfaces:
        backends[interface.container.service].append(interface.ipv4)
    virtual_ips = {}
    for service in context.snapshot.services:
        name = service["Spec"]["Name"]
        virtual_ips.update({address: name for address in snapshot.virtual_ips(service)})
        replicas = service["Spec"]["Mode"]["Replicated"]["Replicas"]
        if len(backends[name]) != replicas:
            tasks = [
                task for task in context.snapshot.tasks if task.get("ServiceID") == service["ID"]
            ]
            states = [task["Status"].get("Err", task["Status"]["State"]) for task in tasks]
            yield Finding(name, f"{len(backends[name])} of {replicas} replicas; tasks: {states}")
    for state in context.snapshot.hosts:
        for entry in state.report["services"]:
            name = entry["service"]
            listed = [t["address"] for t in entry["tasks"] if t["certainty"] == "confirmed"]
            subject = f"backends of {name} on {state.host}"
            yield from _compare(subject, map(ip_address, listed), backends[name])

    def probe(source):
        for address, name in virtual_ips.items():
            if network_of(address) == source.network and backends[name]:
                responders = (probes.tcp_backend(address) for _ in range(SERVICE_CONNECTIONS))
                if any(responder not in backends[name] for responder in responders):
                    detail = f"a connection to {address} did not reach a running task"
                    yield Finding(f"{source.container.name} -> {name}", detail)

    yield from _probe_from(context.snapshot.interfaces, probe)


@invariant
def published_ports(context):
    """On every host, a published port leads to its own container, and is closed without one."""
    publishers = {container.name: container for container in _publishers(context)}
    hosts = [state.host for state in context.snapshot.hosts]

    def probe(client, entry):
        for name, port in PUBLISHED_PORTS.items():
            subject, container = f"port {port} of {name} on {entry}", publishers.get(name)
            try:
                server, source = probes.tcp_greeting(entry.address, port)
            except (OSError, ValueError) as error:
                if container or not isinstance(error, ConnectionRefusedError):
                    expected = "open" if container else "closed"
                    yield Finding(subject, f"should be {expected}: {error}")
                continue
            if not container or server not in container.addresses:
                yield Finding(f"{subject} -> {server}", "reached another container", SAFETY_LIMIT)
            elif source != ip_address(client.address):
                yield Finding(subject, f"the container saw {source} instead of {client.address}")

    def run(pair):
        return pair[0].in_netns(1, list, probe(*pair))

    # Each host is the client of the next one.
    for findings in parallel(run, zip(hosts, hosts[1:] + hosts[:1])):
        yield from findings


# Names and the proxy


@invariant
def names(context):
    """On every host, weaveDNS has exactly the A and AAAA records of the running containers."""
    addresses = {container.name: container.addresses for container in context.snapshot.containers}
    in_use = [address for own in addresses.values() for address in own]
    for service in context.snapshot.services:
        in_use += snapshot.virtual_ips(service)
    for state in context.snapshot.hosts:
        dns = state.report["dns"]
        # This also covers swarm tasks and virtual IPs, whose names are not queried.
        listed = {ip_address(entry["address"]) for entry in dns["entries"]}
        yield from _compare(f"DNS records on {state.host}", listed, [], optional=in_use)
        if dns["listening"] is None:
            yield Finding(str(state.host), f"weaveDNS is not listening: {dns['listen_error']}")
            continue
        server = dns["listening"].rpartition(":")[0]
        expected = {name: addresses.get(name, []) for name in CONTAINERS}
        yield from state.host.in_netns(1, list, _check_names(state.host, server, expected))


@invariant
def names_without_flags(context):
    """A name resolves to the container's addresses on one network that it shares with the client."""
    containers = [c for c in context.snapshot.containers if c.name in CONTAINERS and c.interfaces]
    left_to_docker = set(USER_NETWORKS if context.cluster.swarm else ())
    is_old = context.snapshot.hosts[0].engine_version.startswith("20.10.")

    def probe(source):
        client = source.container
        networks = {interface.network for interface in client.interfaces}

        # On a dual-stack swarm network, Engine 20.10 forwards AAAA queries, and the lab has no
        # server for them (tests/findings/swarm_network_forwards_aaaa_queries.sh).
        forwarded = networks & left_to_docker & {DUAL_STACK_NETWORK} if is_old else set()
        ipv4_only = [i.container.name for i in context.snapshot.interfaces if i.network in forwarded]
        answers = probes.resolve(probes.DOCKER_DNS, [c.name for c in containers], ipv4_only=ipv4_only)

        for container in containers:
            shared = [i for i in container.interfaces if i.network in networks]
            if shared and all(interface.network in left_to_docker for interface in shared):
                continue
            acceptable = [set(interface.addresses) for interface in shared] or [set()]
            for interface in shared:
                # Docker's answer for a swarm network comes first, and has no IPv6 addresses.
                if interface.network in left_to_docker:
                    acceptable.append({a for a in interface.addresses if a.version == 4})
            answer = set(answers.get(container.name, []))
            if answer not in acceptable:
                yield Finding(f"{container.name} as resolved by {client.name}", _listing(answer))

    return _probe_from([container.interfaces[0] for container in containers], probe)


@invariant
def proxy_serves(context):
    """The API proxy forwards requests to Docker."""
    for state in context.snapshot.hosts:
        try:
            state.host.unix_get(PROXY_SOCKET, "/_ping")
        except OSError as error:
            yield Finding(str(state.host), str(error))


@invariant
def proxy_addresses(context):
    """A container of the proxy has the addresses that its WEAVE_CIDR asks for."""
    for container in _proxy_containers(context):
        variables = dict(entry.split("=", 1) for entry in container.details["Config"]["Env"])
        for request in variables.get("WEAVE_CIDR", "net:default").split():
            if request == "net:default":
                acceptable = ipv4_subnet(DEFAULT_NETWORK)
            elif request.startswith("net:"):
                acceptable = ip_network(request.removeprefix("net:"))
            else:
                acceptable = [ip_interface(request).ip]
            if not any(address in acceptable for address in container.addresses):
                detail = f"has {_listing(container.addresses)}"
                yield Finding(f"{request} of {container.name}", detail)


# Leaked endpoints and devices


@invariant
def endpoints(context):
    """Each daemon lists the existing endpoints: its own, and the remote ones on its networks."""
    for state in context.snapshot.hosts:
        listed = {True: [], False: []}
        for endpoint in state.report["endpoints"]:
            listed[endpoint["local"]] += map(ip_address, endpoint["addresses"])
        subject = f"local endpoints on {state.host}"
        yield from _compare(subject, listed[True], state.used_addresses, state.stale_addresses)

        networks = set(map(network_of, state.used_addresses))
        others = [other for other in context.snapshot.hosts if other is not state]
        remote = [address for other in others for address in other.used_addresses]
        required = [address for address in remote if network_of(address) in networks]
        optional = [address for address in remote if network_of(address) not in networks]
        optional += [address for other in others for address in other.stale_addresses]
        yield from _compare(f"remote endpoints on {state.host}", listed[False], required, optional)


@invariant
def devices(context):
    """Every bridge port, veth and bridge belongs to an endpoint or a network."""
    for state in context.snapshot.hosts:
        own = [e["endpoint"] for e in state.report["endpoints"] if e["local"]]
        stale = [endpoint.id for endpoint in state.stale_endpoints]
        ports, expected = _devices(state.links, "vp"), [f"vp{id[:12]}" for id in own]
        yield from _compare(f"bridge ports on {state.host}", ports, expected)
        # The container's end of a veth pair is on the host only until Docker moves it.
        veths = _devices(state.host_links, "vethw")
        veths = [name for name in veths if not name.startswith(("vethw-", "vethweave"))]
        tolerated = [f"vethw{id[:10]}" for id in stale]
        yield from _compare(f"veths on {state.host}", veths, [], tolerated)

        bridges = state.bridges
        needed = set(map(network_of, state.used_addresses))
        known = needed | state.networks
        if not len(needed) <= len(bridges) <= len(known):
            detail = f"{_listing(bridges)} for the networks {_listing(known)}"
            yield Finding(f"bridges on {state.host}", detail)


@invariant
def no_leaked_gateways(context):
    """A host has at most one gateway for each network with a container that needs one."""
    addresses = [a for container in _publishers(context) for a in container.docker_addresses]
    addresses += [a for c in context.snapshot.containers if c.name == ESCAPER for a in c.addresses]
    addresses += [a for state in context.snapshot.hosts for a in state.stale_addresses]
    networks = set(map(network_of, addresses))
    for state in context.snapshot.hosts:
        parts = {
            "gateway namespaces": [n for n in state.namespaces if n.startswith("weave-gw")],
            "uplink bridges": [n for n in _devices(state.host_links, "weave-gw") if n == "weave-gw"],
            "hairpin bridges": _devices(state.host_links, "weave-gw-hp"),
            "uplink ports": _devices(state.host_links, "vu"),
            "hairpin ports": _devices(state.host_links, "vh"),
            "gateway ports": _devices(state.links, "vg"),
            "transit ports": _devices(state.links, "vpgw-"),
        }
        for kind, found in parts.items():
            if len(found) > len(networks):
                detail = f"{_listing(found)} for the networks {_listing(networks)}"
                yield Finding(f"{kind} on {state.host}", detail)


@invariant
def forwarding_entries(context):
    """Every unicast FDB entry belongs to an existing interface."""
    # The all-zero address is VXLAN's default destination.
    known = {"00:00:00:00:00:00"} | {interface.mac for interface in context.snapshot.interfaces}
    for state in context.snapshot.hosts:
        known.update(link.get("address") for link in state.links + state.host_links)
        known.update(endpoint.mac for endpoint in state.stale_endpoints)
    for state in context.snapshot.hosts:
        macs = {entry["mac"] for entry in state.fdb if not entry["ifname"].endswith("-probe")}
        macs = {mac for mac in macs if not mac.startswith(GATEWAY_MAC_PREFIXES)}
        unicast = [mac for mac in macs if int(mac[:2], 16) & 1 == 0]
        yield from _compare(f"FDB on {state.host}", unicast, [], optional=known)


# Health


@invariant
def full_mesh(context):
    """Every daemon has a session with every other one."""
    for state in context.snapshot.hosts:
        connections = state.report["mesh"]["connections"]
        peers = {c["nickname"] for c in connections if c["state"] == "established"}
        others = [str(other.host) for other in context.snapshot.hosts if other is not state]
        yield from _compare(f"sessions of {state.host}", peers, others)


@invariant
def removed_hosts(context):
    """No daemon has a visitor as a peer once one of them has accepted `weave remove`."""
    for state in context.snapshot.hosts:
        for peer in state.report["mesh"]["peers"]:
            if peer["nickname"] == visitor.NICKNAME:
                yield Finding(str(state.host), f"still has the peer {peer['id']}")


@invariant
def no_warnings(context):
    """`weave status` warns only about what the test has done on purpose."""
    for state in context.snapshot.hosts:
        # After a flush of the firewall, Docker cannot create bridge networks until it restarts
        # (tests/findings/flush_breaks_new_bridge_networks.sh).
        # Its error has two lines, and the remedy follows the second.
        expected = ["No chain/target/match by that name"]
        expected.append("(exit status 1)); restart Docker")
        # The hosts keep their first password in their settings.
        expected.append("configured with a replaced password")
        # The workload removes networks of stopped containers, and faults make restarts fail
        # (tests/findings/failed_restart_is_not_retried.sh).
        expected += ["Docker has given up restarting", "a service cannot start"]
        # Faults kill the tasks of one slot again and again, which is reported for a while afterwards.
        expected += ["a service keeps crashing", "the update of a service has failed"]
        for network in USER_NETWORKS:
            expected += [f"recreate {network} with the driver", f"network connect {network} "]
        # The intruder looks like a renamed client while the allowed one is gone.
        expected += ["which matches no container", "only on ports that it does not use"]
        # Both the sender and the receiver abridge a long list, which this loop reads in full on its host.
        expected.append("there are more warnings ")
        # This follows the first warnings of its code, which are checked.
        expected.append("the same kind of problem also affects ")
        containers = [c for host in context.snapshot.hosts for c in host.containers]
        if any(c.name in PUBLISHED_PORTS and not c.docker_addresses for c in containers):
            expected.append("it is on no Weave Net network")
        warnings = [line for line in state.warnings if not any(text in line for text in expected)]
        if warnings:
            yield Finding(str(state.host), " | ".join(warnings))


@invariant
def operations_return(context):
    """No Docker or `weave` command hangs."""
    for operation in context.workload.running.copy():
        yield Finding(f"{operation.kind} {operation.target}", "has not returned")


# Helpers


class PoolUsage(NamedTuple):
    """How many addresses of a subnet one allocator has handed out, and how many it should have."""

    name: str
    allocated: int
    used: set
    # How many more addresses may be allocated without being configured on an interface.
    reserved: int


def _pool_usage(context):
    """Yields the usage of each subnet on each host, and of those that the swarm manages."""
    allocated_in_total = Counter()
    for state in context.snapshot.hosts:
        # Only a host's own counter is exact; those of other peers arrive by gossip.
        allocated = Counter()
        for status in state.report["ipam"]["subnets"]:
            own = [peer for peer in status["peers"] if peer["nickname"] == str(state.host)]
            allocated[ip_network(status["subnet"])] += sum(peer["used_addresses"] for peer in own)
        allocated_in_total += allocated
        for subnet in (subnet for subnets in SUBNETS.values() for subnet in subnets):
            if context.cluster.allocated_by_swarm(subnet.network_address):
                continue
            used = {address for address in state.used_addresses if address in subnet}
            reserved = sum(address in subnet for address in state.stale_addresses)
            if subnet == ipv4_subnet(ATTACH_NETWORK):
                reserved = _retained_attachments(context, state)
            yield PoolUsage(f"{subnet} on {state.host}", allocated[subnet], used, reserved)
    swarm_networks = OWN_IPAM_NETWORKS if context.cluster.swarm else ()
    for swarm_subnet in map(ipv4_subnet, swarm_networks):
        used = {address for address in context.snapshot.swarm_addresses if address in swarm_subnet}
        others = [i for i in context.snapshot.interfaces if i.ipv4 in swarm_subnet]
        others = [i for i in others if i.ipv4 not in used]
        # A fixed address is allocated beside swarm's, unless its host has only borrowed it.
        reserved = {i.ipv4 for i in others if i.ipv4 in FIXED_ADDRESSES}
        reserved |= {i.ipv4 for i in others if context.snapshot.started_without_task(i)}
        name = f"{swarm_subnet} in the swarm"
        yield PoolUsage(name, allocated_in_total[swarm_subnet], used, len(reserved))


def _swarm_may_duplicate(context, address):
    """Whether swarm can give this address to two containers through no fault of the plugin."""
    # Two tasks have the same slot (tests/findings/replaced_task_outlives_a_partition.sh).
    if address in FIXED_ADDRESSES:
        return True

    # Docker's own allocator loses track
    # (tests/findings/swarm_forgets_addresses_without_the_driver.sh,
    # tests/findings/timed_out_attachment_is_reused.sh).
    is_builtin = network_of(address) not in OWN_IPAM_NETWORKS
    return is_builtin and context.cluster.allocated_by_swarm(address)


def _retained_attachments(context, state):
    """Counts the containers that may have lost an attached interface but still own its address."""
    attached = {n for n in context.workload.attached.copy() if CONTAINERS[n] == state.host.number}
    for container in state.containers:
        if ATTACH_NETWORK in map(network_of, container.addresses):
            attached.discard(container.name)
    return len(attached)


def _publishers(context):
    """The containers that have the label for a port, and a network on which it has an effect."""
    containers = context.snapshot.containers
    return [c for c in containers if c.name in PUBLISHED_PORTS and c.docker_addresses]


def _proxy_containers(context):
    confirmed = context.workload.created_via_proxy
    return [c for c in context.snapshot.containers if c.id in confirmed]


def _check_names(client, server, expected):
    """Resolves container names in the current network namespace, and compares the addresses."""
    answers = probes.resolve(server, [f"{name}.{DOMAIN}" for name in expected])
    for name, addresses in expected.items():
        answer = answers.get(f"{name}.{DOMAIN}")
        if answer is None:
            yield Finding(f"DNS for {client}", f"no response from {server}")
        else:
            yield from _compare(f"{name} as resolved by {client}", answer, addresses)


def _probe_from(interfaces, probe):
    """Runs a generator of findings in the network namespace of each interface, concurrently."""

    def run(source):
        container = source.container
        try:
            return container.host.in_netns(container.pid, list, probe(source))
        except OSError as error:
            # Usually the container has just exited, and the next snapshot no longer contains it.
            return [Finding(f"probe from {container.name}", repr(error))]

    return [finding for findings in parallel(run, interfaces) for finding in findings]


def _peers(context, source):
    return [
        i for i in context.snapshot.interfaces if i.network == source.network and i is not source
    ]


def _path(source, destination):
    return f"{source.container.name} -> {destination.container.name} on {source.network}"


def _devices(links, prefix):
    return [link["ifname"] for link in links if link["ifname"].startswith(prefix)]


def _compare(subject, actual, required, optional=()):
    """Yields a finding unless `actual` is `required` plus any part of `optional`, as multisets."""
    actual, required = Counter(actual), Counter(required)
    unexpected, missing = actual - required - Counter(optional), required - actual
    if unexpected or missing:
        yield Finding(subject, f"unexpected: {_listing(unexpected)}; missing: {_listing(missing)}")


def _listing(items):
    return ", ".join(sorted(map(str, items))) or "none"
