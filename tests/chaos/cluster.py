"""The system under test: its networks, its containers and its initial setup."""

import functools
from dataclasses import dataclass
from ipaddress import ip_address, ip_network

from .lab import HOST_COUNT, parallel

PLUGIN = "weaveworks/net-plugin:latest"
PROXY_SOCKET = "run/weave/weave.sock"
DOCKER_VIA_PROXY = f"docker -H unix:///{PROXY_SOCKET}"
DOMAIN = "weave.local"

# Host 1 is a manager in every swarm.
MANAGER = 1
# No fault restarts the daemon of this host, so its memory can be followed over the whole run.
WITNESS = HOST_COUNT

# The subnets are small so that hosts have to transfer ranges and reuse addresses.
DEFAULT_NETWORK = "weave"
PLAIN_NETWORK = "plain"
DUAL_STACK_NETWORK = "dual"
ENCRYPTED_NETWORK = "encrypted"
# The proxy creates this network when WEAVE_CIDR names its subnet.
PROXY_NETWORK = "weave-10.104.0.0-27"
# Used by `weave attach` and `weave expose`. Docker does not know it.
ATTACH_NETWORK = "attach"
# An internal network, whose only container has outbound policy.
CLOSED_NETWORK, ESCAPER = "closed", "h1e"
# Exists only in a swarm, for a service with fixed addresses.
FIXED_NETWORK = "fixed"
SUBNETS = {
    DEFAULT_NETWORK: [ip_network("10.32.0.0/12")],
    PLAIN_NETWORK: [ip_network("10.101.0.0/27")],
    DUAL_STACK_NETWORK: [ip_network("10.102.0.0/27"), ip_network("fd00:102::/64")],
    ENCRYPTED_NETWORK: [ip_network("10.103.0.0/27")],
    PROXY_NETWORK: [ip_network("10.104.0.0/27")],
    CLOSED_NETWORK: [ip_network("10.109.0.0/27")],
    FIXED_NETWORK: [ip_network("10.105.0.0/27")],
    ATTACH_NETWORK: [ip_network("10.110.0.0/27")],
}
# The networks that the workload creates and removes. In swarm mode they have swarm scope.
USER_NETWORKS = (PLAIN_NETWORK, DUAL_STACK_NETWORK, ENCRYPTED_NETWORK)
# That service, the addresses of its slots, and the range that is left to swarm.
FIXED_SERVICE = "svc-fixed"
FIXED_ADDRESSES = list(ip_network("10.105.0.4/31"))
FIXED_NETWORK_RANGE = ip_network("10.105.0.16/28")
# The swarm networks that use the plugin's allocator instead of Docker's.
OWN_IPAM_NETWORKS = (DUAL_STACK_NETWORK, FIXED_NETWORK)


def _container_names(letters):
    return {f"h{host}{letter}": host for host in range(1, HOST_COUNT + 1) for letter in letters}


# Container names and the numbers of their hosts.
PROXY_CONTAINERS = _container_names("pq")
# Two of these share each address, which therefore moves between their hosts. As the lowest of the
# default network, they would be the first to be allocated if they were not static.
STATIC_ADDRESSES = {
    name: ip_address(f"10.32.0.{1 + host % 2}") for name, host in _container_names("s").items()
}
CONTAINERS = _container_names("abcs") | PROXY_CONTAINERS
# These containers also listen on PRIVATE_PORT, where network policy allows only the TRUSTED ones.
PROTECTED = _container_names("cq")
TRUSTED = _container_names("a")
PRIVATE_PORT = 81
# Each of these containers publishes a port of its own on all hosts.
PUBLISHED_PORTS = {name: 8000 + host for name, host in _container_names("b").items()}


@functools.cache
def network_of(address):
    """The name of the network that contains an address, or None."""
    for name, subnets in SUBNETS.items():
        if any(address in subnet for subnet in subnets):
            return name
    return None


def ipv4_subnet(network):
    return SUBNETS[network][0]


@dataclass(frozen=True)
class Cluster:
    """How the hosts are configured."""

    swarm: bool
    # Selects a password on standalone hosts, and three managers instead of one in a swarm.
    hardened: bool

    def __str__(self):
        if self.swarm:
            return f"swarm with {'three managers' if self.hardened else 'one manager'}"
        return f"standalone hosts {'with' if self.hardened else 'without'} a password"

    @property
    def has_password(self):
        return self.hardened and not self.swarm

    def allocated_by_swarm(self, address):
        """Whether the swarm's leader allocates this address, rather than the container's host."""
        networks = (*USER_NETWORKS, FIXED_NETWORK, CLOSED_NETWORK)
        return self.swarm and address.version == 4 and network_of(address) in networks

    def ensure_network(self, name):
        """A shell command that creates one of the USER_NETWORKS unless it exists."""
        flags = [f"-d {PLUGIN}"] + [f"--subnet {subnet}" for subnet in SUBNETS[name]]
        # Docker's own allocator covers neither several standalone hosts nor dual stack in a swarm.
        if not self.swarm or name == DUAL_STACK_NETWORK:
            flags.append(f"--ipam-driver {PLUGIN}")
        # A named segment has a ring subnet of its own, to which each host binds the network's pool.
        if not self.swarm and name == ENCRYPTED_NETWORK:
            flags.append(f"-o works.weave.network={name}")
        if name == DUAL_STACK_NETWORK:
            flags.append("--ipv6")
        if name == CLOSED_NETWORK:
            flags.append("--internal")
        if self.swarm:
            flags.append("--attachable")
        if self.swarm and name == ENCRYPTED_NETWORK:
            flags.append("-o encrypted")
        exists = f"docker network inspect {name} >/dev/null 2>&1"
        create = f"docker network create {' '.join(flags)} {name}"
        # Without the lock, older engines create two networks with the same name.
        return f"flock /run/lock/{name} sh -c '{exists} || {create}'"

    def set_up(self, lab):
        """Launches the plugin on all hosts and waits until they can run containers."""
        if self.swarm:
            self._form_swarm(lab)
            arguments = ""
        else:
            arguments = " ".join(host.address for host in lab.hosts)
            if self.hardened:
                arguments += " --password=a-password-for-the-lab"
        arguments += " --publish-ports=" + ",".join(map(str, PUBLISHED_PORTS.values()))
        parallel(lambda host: host.run(f"weave launch --dns {arguments}").require(), lab.hosts)
        first_container = f"weave prime && docker run --rm --network {DEFAULT_NETWORK} lab true"
        parallel(lambda host: host.run(first_container).require(), lab.hosts)
        # An address is static from its first use.
        for address in set(STATIC_ADDRESSES.values()):
            first_use = f"docker run --rm --network {DEFAULT_NETWORK} --ip {address} lab true"
            lab.host(MANAGER).run(first_use).require()
        if self.swarm:
            for name in USER_NETWORKS:
                lab.host(MANAGER).run(self.ensure_network(name)).require()
            self._create_fixed_service(lab.host(MANAGER))

    def _create_fixed_service(self, manager):
        manager.run(
            f"docker network create -d {PLUGIN} --ipam-driver {PLUGIN} {FIXED_NETWORK} "
            f"--subnet {ipv4_subnet(FIXED_NETWORK)} --ip-range {FIXED_NETWORK_RANGE}"
        ).require()
        label = f"works.weave.fixed-ip={FIXED_ADDRESSES[0]}-{FIXED_ADDRESSES[-1]}"
        manager.run(
            f"docker service create -d --no-resolve-image --name {FIXED_SERVICE} "
            f"--network {FIXED_NETWORK} --restart-delay 2s --replicas {len(FIXED_ADDRESSES)} "
            f"--container-label {label} lab answer 1"
        ).require()

    def _form_swarm(self, lab):
        manager = lab.host(MANAGER)
        init = f"docker swarm init --advertise-addr {manager.address} --task-history-limit 1"
        manager.run(init).require()
        for host in lab.hosts:
            if host is not manager:
                role = "manager" if self.hardened and host.number != WITNESS else "worker"
                token = manager.run(f"docker swarm join-token -q {role}").require()
                host.run(f"docker swarm join --token {token} {manager.address}:2377").require()
