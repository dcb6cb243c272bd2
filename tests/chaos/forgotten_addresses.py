"""The documented remedy for a swarm leader that does not know which addresses are in use.

docs/guides/troubleshooting.md describes the two causes. Any other duplicate is a violation.
"""

from collections import Counter

from .cluster import DUAL_STACK_NETWORK, MANAGER
from .snapshot import task_addresses


class ForgottenAddresses:
    """Applies the remedy in two steps: restarts the containers, and then Docker on the leader."""

    def __init__(self, lab):
        self._lab = lab
        # The addresses for which a container has been restarted since the leader was.
        self._handled = set()

    def repair(self, snapshot):
        """Takes the next step, if any, and returns a description of each intervention."""
        victims = self._victims(snapshot)
        steps = [self._restart(victims[address]) for address in victims.keys() - self._handled]
        self._handled.update(victims)
        if self._handled and not victims:
            steps.append(self._restart_leader())
            self._handled.clear()
        return steps

    def _victims(self, snapshot):
        """Returns one container for each address that is proven to be affected."""
        allocations = Counter(snapshot.swarm_addresses)
        warnings = [
            warning
            for state in snapshot.hosts
            for warning in state.warnings
            if "swarm has allocated it twice" in warning
        ]
        victims = {}
        for interface in snapshot.interfaces:
            address, container = interface.ipv4, interface.container
            named = f"address {address} of container {container.name} "
            # The plugin's own allocator does not depend on the leader's memory.
            if interface.network == DUAL_STACK_NETWORK:
                continue
            if not any(named in warning for warning in warnings):
                continue

            is_forgotten = allocations[address] > 1 and self._restoration_failed(interface)
            is_affected = is_forgotten or _started_without_task(snapshot, interface)
            if is_affected and (address not in victims or not container.service):
                victims[address] = container
        return victims

    def _restoration_failed(self, interface):
        """Whether a new leader has logged that it could not restore the interface's network."""
        networks = interface.container.details["NetworkSettings"]["Networks"]
        network_id = networks.get(interface.network, {}).get("NetworkID")
        message = f"failed allocating network {network_id} during init"
        return self._lab.has_logged(message)

    def _restart(self, container):
        if container.service:
            host = self._lab.host(MANAGER)
            command = f"docker service update -d --force --no-resolve-image {container.service}"
        else:
            host, command = container.host, f"docker restart -t 1 {container.name}"
        self._lab.log(f"{host} RECOVER {command}: {host.run(command)}")
        return "restarted a container whose address swarm had forgotten"

    def _restart_leader(self):
        for host in self._lab.hosts:
            is_leader = host.run("docker node inspect -f '{{.ManagerStatus.Leader}}' self")
            if is_leader.output == "true":
                self._lab.log(f"{host} RECOVER restart: {host.script('dockerd', 'restart')}")
                break
        return "restarted the leader after swarm had forgotten addresses"


def _started_without_task(snapshot, interface):
    """Whether Docker has started a container without asking the leader for its address.

    Docker keeps its record of an attachment that has timed out, and takes it for a successful one
    at the next start (moby, daemon/cluster/networks.go, AttachNetwork).
    """
    container = interface.container
    if container.service:
        return False

    for task in snapshot.tasks:
        owner = task["Spec"].get("NetworkAttachmentSpec", {}).get("ContainerID")
        if owner == container.details["Id"] and interface.ipv4 in task_addresses(task):
            return False
    return "attaching to network failed" in container.host.script("log").output
