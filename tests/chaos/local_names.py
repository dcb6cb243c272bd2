"""Checks that no fault of the daemon keeps containers from resolving local names."""

import time

from . import probes
from .cluster import CONTAINERS
from .watcher import ContainerWatcher

# Seconds for which a name may fail although Docker has it. Each interruption of the daemon can cost
# the lease of 5 s, and 4 s in which its successor restores the names (crates/dns/src/intercept/).
LIMIT = 10


class LocalNames(ContainerWatcher):
    """Resolves each container's own name, and compares that with asking Docker directly."""

    INVARIANT = "local_names"
    # A failure must last for LIMIT anyway, and each query occupies Docker and a conntrack entry.
    CHECK_INTERVAL = 1

    def __init__(self, lab):
        super().__init__(lab)
        # The most seconds for which a name has kept failing, however many faults were involved.
        self.longest_outage = 0

    def check(self, host, name, state):
        if name not in CONTAINERS:
            return []
        with self._lock:
            self.attempts += 1

        def resolves(**options):
            # Docker can forward an AAAA query. The lab has no server for it, so whether Docker then
            # responds depends on the rate limit for ICMP errors, and not on the daemon.
            # See tests/findings/swarm_network_forwards_aaaa_queries.sh.
            answers = probes.resolve(probes.DOCKER_DNS, [name], ipv4_only=[name], **options)
            return bool(answers.get(name))

        started = time.monotonic()
        # The daemon does not intercept queries from the server's own address.
        if resolves() or not resolves(source=probes.DOCKER_DNS):
            state.clear()
            return []

        failing_since = state.setdefault("failing since", started)
        with self._lock:
            self.longest_outage = max(self.longest_outage, time.monotonic() - failing_since)
        if time.monotonic() - max(failing_since, host.interrupted_at) < LIMIT:
            return []
        state.clear()
        return [(name, f"has not resolved its own name for {LIMIT} s, although Docker does")]
