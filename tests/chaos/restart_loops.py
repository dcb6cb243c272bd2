"""Repairs the containers that Engine 28 keeps restarting although they never exit.

Docker takes the exit of a container's previous task for that of the current one, and so replaces
that too. Its endpoints then change faster than a snapshot can be taken.

After each false exit, Docker first deletes the endpoints and then records the exit (moby,
daemon/monitor.go, handleContainerExit). If it is killed in between, live restore finds a running
container that has addresses but no interfaces. Both also happen with Docker's bridge driver, as
findings/engine_takes_an_old_exit_for_a_new_one.sh shows.
"""

import json
import re
from collections import defaultdict
from datetime import datetime, timezone

from .invariants import address_mismatch

# Docker logs this when it cleans up after an exit, but the container is still running.
FALSE_EXIT = re.compile(r'time="(\S+)" .*"([0-9a-f]{64}) cleanup: .* cannot delete running task')
# How many false exits make a loop.
MIN_REPETITIONS = 3
# Docker's error when it has failed to kill a container (moby, daemon/kill.go).
NO_EXIT = "did not receive an exit event"
# runc with the state directory that dockerd gives it for containers.
RUNC = "runc --root /run/docker/runtime-runc/moby"


class RestartLoops:
    """Finds the loops in the logs of dockerd."""

    def __init__(self, lab):
        self._lab = lab
        self._removed = set()
        self._round_start = None

    def start_round(self):
        """From now on, the false exits of earlier rounds no longer explain a missing interface."""
        self._round_start = datetime.now(timezone.utc)

    def repair(self, snapshot):
        """Returns a description of each intervention."""
        interventions = []
        for state in snapshot.hosts:
            for id, times in _false_exits(state.host).items():
                if id in self._removed:
                    continue

                if len(times) >= MIN_REPETITIONS:
                    interventions += self._remove(state.host, id)
                elif times[-1] > self._round_start and _is_cut_off_by_exit(state, id, times[-1]):
                    if self._run(state.host, f"docker restart -t 1 {id}").ok:
                        interventions.append("restarted a container that Docker had cut off")
        return interventions

    def _remove(self, host, id):
        removal = self._run(host, f"docker rm -f {id}")
        if removal.ok:
            self._removed.add(id)
            # The log outlives a container, and `docker rm -f` also succeeds if that is gone.
            if "No such container" in removal.output:
                return []
            return ["removed a container that Docker kept restarting"]

        # A start that is stuck in the plugin also has such a task, but it holds the container's
        # lock, so the removal would time out instead.
        if NO_EXIT in removal.output and _has_unstarted_task(host, id):
            if self._run(host, f"{RUNC} kill {id} KILL").ok:
                return ["killed a task that Docker had never started"]
        return []

    def _run(self, host, command):
        result = host.run(command)
        self._lab.log(f"{host} RECOVER {command}: {result}")
        return result


def _false_exits(host):
    """Returns the times of each container's false exits, oldest first, by container ID."""
    exits = defaultdict(list)
    for time, id in FALSE_EXIT.findall(host.script("log").output):
        exits[id].append(datetime.fromisoformat(time))
    return exits


def _has_unstarted_task(host, id):
    """Whether runc has created a container's process, but was never told to start it."""
    result = host.run(f"{RUNC} state {id} 2>/dev/null")
    return result.ok and json.loads(result.output)["status"] == "created"


def _is_cut_off_by_exit(state, id, exited_at):
    """Whether a container has lacked an interface since a false exit, and status reports it."""
    container = next((c for c in state.containers if c.details["Id"] == id), None)
    if not container or datetime.fromisoformat(container.details["State"]["StartedAt"]) > exited_at:
        return False

    missing, _ = address_mismatch(container)
    warnings = [line for line in state.warnings if "containers are cut off" in line]
    return bool(missing) and any(container.name in line for line in warnings)
