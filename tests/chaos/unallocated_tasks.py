"""The remedy for a task that got no address while the disk of the swarm's leader was full.

IPAM refuses an address that it can't store. Swarm asks again only after five minutes, or once it
has freed something (swarmkit, manager/allocator/network.go).
"""

from .cluster import MANAGER

REFUSAL = "IPAM storage error: No space left on device"
# Swarm frees only a network that it has allocated, which it does in the background.
FREE_A_NETWORK = (
    "docker network create -d bridge --scope swarm retry; sleep 1; docker network rm retry"
)


def repair(lab, snapshot):
    """Makes swarm ask again for such a task, and returns a description of each intervention."""
    for task in snapshot.tasks:
        if task["Status"]["State"] != "new" or task["DesiredState"] != "running":
            continue
        if not any(_was_denied_by_full_disk(host, task) for host in lab.hosts):
            continue

        manager = lab.host(MANAGER)
        lab.log(f"{manager} RECOVER allocate task {task['ID']}: {manager.run(FREE_A_NETWORK)}")
        return ["made swarm ask again for an address that a full disk had denied"]
    return []


def _was_denied_by_full_disk(host, task):
    """Whether the test filled the host's disk in this round, and that failed the last attempt."""
    if not any(span.kind == "full disk" for span in host.faults):
        return False

    message = f"failed to allocate network IP for task {task['ID']}"
    failures = [line for line in host.script("log").output.splitlines() if message in line]
    return bool(failures) and REFUSAL in failures[-1]
