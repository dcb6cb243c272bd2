"""Removes the containers that Engine 28 keeps restarting although they never exit.

Docker takes the exit of a container's previous task for that of the current one, and so replaces
that too. Its endpoints then change faster than a snapshot can be taken. No driver is involved.
"""

import re
from collections import Counter

# Docker logs this when it cleans up after an exit, but the container is still running.
FALSE_EXIT = re.compile(r"([0-9a-f]{64}) cleanup: .* cannot delete running task")
# How many false exits make a loop.
MIN_REPETITIONS = 3


class RestartLoops:
    """Finds the loops in the logs of dockerd."""

    def __init__(self, lab):
        self._lab = lab
        self._removed = set()

    def repair(self):
        """Returns a description of each intervention."""
        interventions = []
        for host in self._lab.hosts:
            for id, count in Counter(FALSE_EXIT.findall(host.script("log").output)).items():
                if count < MIN_REPETITIONS or id in self._removed:
                    continue

                result = host.run(f"docker rm -f {id}")
                self._lab.log(f"{host} RECOVER remove {id}: {result}")
                if result.ok:
                    self._removed.add(id)
                    interventions.append("removed a container that Docker kept restarting")
        return interventions
