"""Runs a check in every container, all the time and also during faults."""

import contextlib
import threading

from .invariants import Violation

# Seconds between two searches for containers.
SEARCH_INTERVAL = 1


class ContainerWatcher:
    """Calls `check` in the network namespace of each container. Any finding is a violation."""

    # The name under which the violations are reported.
    INVARIANT = None
    # Seconds between two checks of a container.
    CHECK_INTERVAL = 0.2

    def __init__(self, lab):
        # The number of checks that could have failed.
        self.attempts = 0
        self._lab = lab
        self._violations = set()
        self._lock = threading.Lock()

    def start(self):
        for host in self._lab.hosts:
            self._lab.background(self._watch, host)

    def take_violations(self):
        with self._lock:
            violations, self._violations = self._violations, set()
        return violations

    def check(self, host, name, state):
        """Returns a list of subjects and details. `state` lasts as long as the container runs."""
        raise NotImplementedError

    def _watch(self, host):
        """Keeps one thread in each container, so that checks continue while Docker is down."""
        threads = {}
        while not self._lab.closing.is_set():
            threads = {key: thread for key, thread in threads.items() if thread.is_alive()}
            with contextlib.suppress(OSError, ValueError):
                for listed in host.docker("/containers/json"):
                    self._visit(host, listed, threads)
            self._lab.sleep(SEARCH_INTERVAL)

    def _visit(self, host, listed, threads):
        if listed["Id"] in threads:
            return
        name = listed["Names"][0].lstrip("/")
        pid = host.docker(f"/containers/{listed['Id']}/json")["State"]["Pid"]
        threads[listed["Id"]] = threading.Thread(
            target=self._repeat, args=(host, name, listed["Id"], pid), daemon=True
        )
        threads[listed["Id"]].start()

    def _repeat(self, host, name, container_id, pid):
        """Runs until the container's process has exited. It holds no namespace in between."""
        state = {}

        def check():
            # The pid may have been reused by another container.
            if container_id not in (host.root / f"proc/{pid}/cgroup").read_text():
                raise ProcessLookupError
            return self.check(host, name, state)

        with contextlib.suppress(OSError):
            while not self._lab.closing.is_set():
                for subject, detail in host.in_netns(pid, check):
                    violation = Violation(self.INVARIANT, subject, detail, limit=0)
                    self._lab.log(f"WATCHER {violation}")
                    with self._lock:
                        self._violations.add(violation)
                self._lab.sleep(self.CHECK_INTERVAL)
