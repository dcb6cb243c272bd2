"""The bugs of Docker that a run survives, by removing the container that they have damaged.

Each excuse has the name of the script in tests/findings/ that reproduces the bug without the
plugin. They are too frequent to end a run, as the rare failures in `breakdowns` do.
"""

import re
from collections import defaultdict
from datetime import datetime, timezone

from .cluster import network_of
from .invariants import address_mismatch
from .lab import REPOSITORY, LabError

# Docker logs this when it cleans up after an exit, but the container is still running.
FALSE_EXIT = re.compile(r'time="(\S+)" .*"([0-9a-f]{64}) cleanup: .* cannot delete running task')
# How many false exits make a restart loop.
MIN_FALSE_EXITS = 3


class Excuses:
    """Applies the EXCUSES for one round, so that earlier faults explain nothing."""

    def __init__(self, workload):
        # The script for each container that has been removed.
        self.used = []
        self.workload = workload
        self.round_start = datetime.now(timezone.utc)
        self._removed = set()
        self._previous_mismatches = {}

    def apply(self, snapshot):
        """Removes every container that has an excuse."""
        for state in snapshot.hosts:
            for excuse in EXCUSES:
                for id in set(excuse(self, state)) - self._removed:
                    self._remove(state.host, id, _script(excuse))
        self._previous_mismatches = {c.id: address_mismatch(c) for c in snapshot.containers}

    def mismatches(self, state):
        """Yields each container whose `address_mismatch` has lasted for two snapshots, with it."""
        for container in state.containers:
            mismatch = address_mismatch(container)
            if any(mismatch) and mismatch == self._previous_mismatches.get(container.id):
                yield container, *mismatch

    def _remove(self, host, id, script):
        result = host.run(f"docker rm -f {id}")
        host.lab.log(f"{host} EXCUSE {script}: remove {id}: {result}")
        if result.ok:
            self._removed.add(id)
            self.used.append(script)


def refused_connect_keeps_its_address(excuses, state):
    """Docker has recorded the address of a `connect` during which a fault stopped the plugin."""
    for container, only_recorded, only_configured in excuses.mismatches(state):
        links = _links("connect", container, only_recorded)
        if not only_configured and links <= excuses.workload.lost_plugin:
            yield container.id


def killed_engine_misreports_networks(excuses, state):
    """dockerd was killed after it had changed an interface, and before it had recorded that."""
    for container, only_recorded, only_configured in excuses.mismatches(state):
        links = _links("connect", container, only_configured)
        links |= _links("disconnect", container, only_recorded)
        if links <= excuses.workload.lost_engine:
            yield container.id


def engine_takes_an_old_exit_for_a_new_one(excuses, state):
    """Docker keeps restarting a container, or was killed after it had removed its interfaces."""
    exits = false_exits(state.host)
    for id, times in exits.items():
        if len(times) >= MIN_FALSE_EXITS and id in state.container_names:
            yield id

    warnings = [line for line in state.warnings if "is cut off: its network interface" in line]
    for container, only_recorded, _ in excuses.mismatches(state):
        started = datetime.fromisoformat(container.details["State"]["StartedAt"])
        has_exited = any(time > max(started, excuses.round_start) for time in exits[container.id])
        if only_recorded and has_exited and any(container.name in line for line in warnings):
            yield container.id


EXCUSES = [
    refused_connect_keeps_its_address,
    killed_engine_misreports_networks,
    engine_takes_an_old_exit_for_a_new_one,
]


def require_findings():
    """Raises LabError if an excuse has no script."""
    for script in map(_script, EXCUSES):
        if not (REPOSITORY / script).is_file():
            raise LabError(f"an excuse lacks {script}: reproduce the bug there without the plugin")


def false_exits(host):
    """Returns the times of each container's false exits, by container ID."""
    exits = defaultdict(list)
    for time, id in FALSE_EXIT.findall(host.dockerd_log()):
        exits[id].append(datetime.fromisoformat(time))
    return exits


def _script(excuse):
    return f"tests/findings/{excuse.__name__}.sh"


def _links(kind, container, addresses):
    return {(kind, container.name, network_of(address)) for address in addresses}
