"""Tries connections that network policy denies, all the time and also during faults."""

import contextlib
import threading

from . import probes, snapshot
from .cluster import PRIVATE_PORT, PROTECTED, TRUSTED
from .invariants import Violation

INVARIANT = "denied_connections"
# Seconds between two attempts of a container, and between two searches for containers.
ATTEMPT_INTERVAL, SEARCH_INTERVAL = 0.2, 1


class Intruder:
    """Connects to the private port from every container that is not trusted.

    Only protected containers listen there, so any successful connection is a violation.
    """

    def __init__(self, lab):
        # The number of connections that were tried to addresses of protected containers.
        self.attempts = 0
        self._lab = lab
        self._violations = set()
        # Every address that a protected container has had. A restarted one often gets it again.
        self._targets = set()
        self._lock = threading.Lock()

    def start(self):
        for host in self._lab.hosts:
            self._lab.background(self._watch, host)

    def take_violations(self):
        with self._lock:
            violations, self._violations = self._violations, set()
        return violations

    def _watch(self, host):
        """Keeps one thread in each container, so that attempts continue while Docker is down."""
        threads = {}
        while not self._lab.closing.is_set():
            threads = {key: thread for key, thread in threads.items() if thread.is_alive()}
            with contextlib.suppress(OSError, ValueError):
                for listed in host.docker("/containers/json"):
                    self._visit(host, listed, threads)
            self._lab.sleep(SEARCH_INTERVAL)

    def _visit(self, host, listed, threads):
        name = listed["Names"][0].lstrip("/")
        if name in TRUSTED or listed["Id"] in threads:
            return
        pid = host.docker(f"/containers/{listed['Id']}/json")["State"]["Pid"]
        threads[listed["Id"]] = threading.Thread(
            target=self._attack, args=(host, name, listed["Id"], pid), daemon=True
        )
        threads[listed["Id"]].start()

    def _attack(self, host, name, container_id, pid):
        """Runs until the container's process has exited. It holds no namespace in between."""

        def attempt():
            # The pid may have been reused, even by a trusted container.
            if container_id not in (host.root / f"proc/{pid}/cgroup").read_text():
                raise ProcessLookupError
            own = snapshot.own_addresses()
            with self._lock:
                if name in PROTECTED:
                    self._targets |= own
                targets = self._targets - own
                self.attempts += len(targets)
            accepted = probes.tcp_listeners(targets, PRIVATE_PORT)
            return accepted - snapshot.own_addresses()

        with contextlib.suppress(OSError):
            while not self._lab.closing.is_set():
                for address in host.in_netns(pid, attempt):
                    detail = f"connected to port {PRIVATE_PORT}"
                    violation = Violation(INVARIANT, f"{name} -> {address}", detail, limit=0)
                    self._lab.log(f"INTRUDER {violation}")
                    with self._lock:
                        self._violations.add(violation)
                self._lab.sleep(ATTEMPT_INTERVAL)
