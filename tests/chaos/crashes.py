"""Notices every panic, and every crash or restart of a daemon that the test has not caused."""

import contextlib
import os
import re
import threading
import time

from .invariants import Violation
from .lab import LabError, Process

NO_PANICS, NO_CRASHES, NO_RESTARTS = INVARIANTS = ("no_panics", "no_crashes", "no_restarts")
PANIC = re.compile(r"panicked at ([\w./-]*(?::\d+)*)")
# The message of a supervisor. Faults send SIGKILL, so NO_RESTARTS judges that signal.
CRASH = re.compile(r"the daemon exited unexpectedly \((?!signal: 9 )(.*)\)")
SUPERVISOR_COMMAND = b"/weave\0plugin\0"
# Seconds. Much less than a host needs to boot, so that no log file is missed.
POLL_INTERVAL = 0.1


class CrashMonitor:
    """Follows the daemons of all hosts, from its creation until the lab shuts down."""

    def __init__(self, lab):
        self._lab = lab
        self._daemons = [_Daemon(host) for host in lab.hosts]
        self._found, self._reported = set(), set()
        self._lock = threading.Lock()
        self._job = lab.background(self._watch)

    def take_violations(self):
        """Returns the violations up to this moment that no earlier call has returned."""
        if self._job.done():
            raise LabError(f"the crash monitor has stopped: {self._job.exception()!r}")
        self._poll()

        # Only dockerd logs a panic of the supervisor itself.
        logs = {str(host): host.dockerd_log() for host in self._lab.hosts}
        for name, path in ("visitor", self._lab.visitor_log), ("a command", self._lab.panic_log):
            if path.exists():
                logs[name] = path.read_text(errors="replace")

        with self._lock:
            for name, text in logs.items():
                self._found.update(_search(name, text))
            violations = self._found - self._reported
            self._reported |= violations
        return violations

    def _watch(self):
        while not self._lab.closing.wait(POLL_INTERVAL):
            self._poll()

    def _poll(self):
        with self._lock:
            for daemon in self._daemons:
                for violation in (*daemon.check_log(), *daemon.check_process()):
                    self._lab.log(f"CRASH {violation}")
                    self._found.add(violation)


class _Daemon:
    """The log and the current process of one host's daemon."""

    def __init__(self, host):
        self._host = host
        self._log = None
        self._partial_line = ""
        self._process = None
        self._alive_at = 0

    def check_log(self):
        """Reads the supervisor's log, which has the lines that dockerd misses while it is down.

        The file stays open, so that its end can still be read after a rotation or a reboot.
        """
        try:
            current = open(self._host.root / "run/weave/log", errors="replace")
        except OSError:
            current = None

        text = self._log.read() if self._log else ""
        if current and self._log and os.path.sameopenfile(current.fileno(), self._log.fileno()):
            current.close()
        elif current:
            if self._log:
                self._log.close()
            self._log = current
            text += current.read()

        if text:
            with open(self._host.lab.logs / f"weave-{self._host}.log", "a") as copy:
                copy.write(text)
        lines, _, self._partial_line = (self._partial_line + text).rpartition("\n")
        return _search(self._host, lines)

    def check_process(self):
        """Reports an exit without a fault. No log shows a clean exit or a killed supervisor."""
        host, now = self._host, time.monotonic()
        if self._process and not self._process.send_signal(0):
            pid = self._process.pid
            if pid not in host.killed_daemons and self._alive_at > host.may_restart_until:
                detail = "the daemon exited without a fault"
                yield Violation(NO_RESTARTS, f"{host} at {time.strftime('%T')}", detail, limit=0)
            host.killed_daemons.discard(pid)
            self._process.close()
            self._process = None

        self._process = self._process or _find_daemon(host)
        self._alive_at = now


def _search(name, log):
    for location in PANIC.findall(log):
        yield Violation(NO_PANICS, f"{name} at {location}", "a thread panicked", limit=0)
    for status in CRASH.findall(log):
        yield Violation(NO_CRASHES, f"{name} with {status}", "the daemon crashed", limit=0)


def _find_daemon(host):
    """Returns the supervisor's child, or None. `Host.daemon_pid` is too slow for polling."""
    with contextlib.suppress(OSError):
        for process in host.root.glob("proc/[0-9]*"):
            with contextlib.suppress(OSError, LabError):
                if not (process / "cmdline").read_bytes().startswith(SUPERVISOR_COMMAND):
                    continue
                parent = re.search(r"PPid:\s+(\d+)", (process / "status").read_text())[1]
                if (process.parent / parent / "cmdline").read_bytes() == SUPERVISOR_COMMAND:
                    return Process(host, int(process.name))
    return None
