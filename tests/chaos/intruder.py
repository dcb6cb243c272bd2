"""Tries connections that network policy denies, all the time and also during faults."""

from . import probes, snapshot
from .cluster import PRIVATE_PORT, PROTECTED, TRUSTED
from .watcher import ContainerWatcher


class Intruder(ContainerWatcher):
    """Connects to the private port from every container that is not trusted.

    Only protected containers listen there, so any successful connection is a violation.
    """

    INVARIANT = "denied_connections"

    def __init__(self, lab):
        super().__init__(lab)
        # Every address that a protected container has had. A restarted one often gets it again.
        self._targets = set()

    def check(self, host, name, state):
        if name in TRUSTED:
            return []
        own = snapshot.own_addresses()
        with self._lock:
            if name in PROTECTED:
                self._targets |= own
            targets = self._targets - own
            self.attempts += len(targets)

        accepted = probes.tcp_listeners(targets, PRIVATE_PORT)
        return [(f"{name} -> {address}", f"connected to port {PRIVATE_PORT}") for address in accepted]
