"""The faults: choosing them at random, injecting them, and reverting them."""

import contextlib
import math
import signal
import threading
import time
from collections import defaultdict
from dataclasses import dataclass

from .cluster import PLUGIN, WITNESS
from .lab import HOST_COUNT, LabError, Process, run, underlay_address

# The faults that leave the daemon's process alive, and those that end it. Repetition adds weight.
SURVIVABLE = ["pause daemon", "partition", "one-way loss", "flush firewall", "full disk"]
RESTARTING = ["kill daemon", "kill dockerd"] * 2 + ["reboot", "disable plugin", "relaunch"]
# These need a running engine, so they exclude each other on one host.
ENGINE_FAULTS = {"kill dockerd", "reboot", "disable plugin", "relaunch"}
# These can keep the daemon from starting, and thus the plugin or dockerd.
OBSTACLES = {"kill daemon", "pause daemon"}
# These have nothing to revert.
INSTANT_FAULTS = {"kill daemon", "flush firewall", "relaunch", "change password"}
DURATIONS = [0, 0, 1, 1, 3, 3, 7, 12, 20, 35]
DELAYS_MS = [0, 0, 3, 10, 30, 100, 300]
# How many seconds a fault waits for the daemon to handle a request.
TRIGGER_TIMEOUT = 3


@dataclass(frozen=True)
class Fault:
    """One fault on one host."""

    host: int
    kind: str
    # Depends on the kind: an nftables match, or a flag of dockerd or of `weave launch`.
    argument: str
    # Seconds until the fault is reverted.
    duration: int
    # The time between the daemon's next write to its state and the injection.
    delay_ms: int


def random_fault(rng, cluster, host):
    """Chooses a fault for the host with this number."""
    kinds = SURVIVABLE if host == WITNESS else SURVIVABLE + RESTARTING
    kind = rng.choice(kinds + ["change password"] if cluster.has_password else kinds)
    arguments = [""]
    if kind == "one-way loss":
        others = [underlay_address(other) for other in range(1, HOST_COUNT + 1) if other != host]
        protocols = ["", "meta l4proto udp", "meta l4proto tcp"]
        arguments = [f"ip daddr {other} {protocol}" for other in others for protocol in protocols]
    elif kind == "kill dockerd":
        # Docker does not support live restore in a swarm.
        arguments = ["--live-restore=false"] + ([] if cluster.swarm else ["--live-restore"] * 2)
    elif kind == "relaunch":
        arguments = [
            f"--dns-ttl={rng.randint(1, 9)}",
            f"--conn-limit={rng.randint(50, 99)}",
            f"--trusted-subnets=192.168.{rng.choice([77, 78])}.0/24",
        ]
    duration = 0 if kind in INSTANT_FAULTS else rng.choice(DURATIONS)
    return Fault(host, kind, rng.choice(arguments), duration, rng.choice(DELAYS_MS))


@dataclass
class Span:
    """The time from the injection of a fault to the end of its reversal, by `time.monotonic`."""

    kind: str
    start: float
    end: float = math.inf

    def overlaps(self, start, end):
        return self.start < end and start < self.end


class FaultInjector:
    """Injects faults, possibly several at a time on one host."""

    def __init__(self, lab):
        self._lab = lab
        self._locks = defaultdict(threading.Lock)

    def start_round(self):
        """From now on, the faults of earlier rounds explain nothing."""
        for host in self._lab.hosts:
            host.faults = []

    def inject(self, fault):
        """Injects a fault and reverts it. Returns False if another fault made it impossible."""
        host = self._lab.host(fault.host)
        label = f"{host} FAULT {fault.kind} {fault.argument}".strip()
        is_engine_fault = fault.kind in ENGINE_FAULTS
        lock = self._locks[fault.host, "engine" if is_engine_fault else fault.kind]
        with lock, host.restarting_plugin() if is_engine_fault else contextlib.nullcontext():
            span = Span(fault.kind, time.monotonic())
            host.faults.append(span)
            try:
                with INJECTORS[fault.kind](host, fault):
                    if fault.kind == "pause daemon":
                        # The daemon was running while the fault waited for a request.
                        span.start = time.monotonic()
                    self._lab.log(f"{label} injected")
                    if fault.kind in RESTARTING or fault.kind == "pause daemon":
                        host.interrupted_at = time.monotonic()
                    self._lab.sleep(fault.duration)
            except LabError as error:
                self._lab.log(f"{label} skipped: {error}")
                host.faults.remove(span)
                return False
            span.end = time.monotonic()
        self._lab.log(f"{label} reverted")
        return True


def was_start_obstructed(host):
    """Whether one of the OBSTACLES overlapped with a fault that ends by starting the plugin."""
    starts = [span for span in host.faults if span.kind in ENGINE_FAULTS]
    obstacles = [span for span in host.faults if span.kind in OBSTACLES]
    return any(a.overlaps(b.start, b.end) for a in starts for b in obstacles)


def _log_failure(host, result):
    """A component that stays down violates the invariant `availability`."""
    if not result.ok:
        host.lab.log(f"{host} failed to start: {result.output[-400:]!r}")


def _wait_for_request(host, fault):
    """Waits until the daemon persists an address or an endpoint.

    Docker is then in the middle of a call to the plugin, where a fault does the most damage.
    """
    with contextlib.suppress(OSError):
        files = [*host.disk.glob("ipam/*"), *host.root.glob("run/weave/**/endpoints.json")]
        before = [file.stat().st_mtime_ns for file in files]
        deadline = time.monotonic() + TRIGGER_TIMEOUT
        while time.monotonic() < deadline and before == [file.stat().st_mtime_ns for file in files]:
            time.sleep(0.002)
    time.sleep(fault.delay_ms / 1000)


@contextlib.contextmanager
def _signalled(host, fault, pid, number):
    """Signals a process during the daemon's next request, and yields the process."""
    with Process(host, pid) as process:
        _wait_for_request(host, fault)
        if not process.send_signal(number):
            raise LabError("the process has exited")
        yield process


def _kill_daemon(host, fault):
    pid = host.daemon_pid()
    host.killed_daemons.add(pid)
    return _signalled(host, fault, pid, signal.SIGKILL)


@contextlib.contextmanager
def _pause_daemon(host, fault):
    # The supervisor replaces a daemon that is paused for long.
    pid = host.daemon_pid()
    host.killed_daemons.add(pid)
    with _signalled(host, fault, pid, signal.SIGSTOP) as daemon:
        yield
        daemon.send_signal(signal.SIGCONT)


@contextlib.contextmanager
def _kill_dockerd(host, fault):
    with _signalled(host, fault, host.dockerd_pid(), signal.SIGKILL) as dockerd:
        yield
        # The next dockerd needs the locks that this one holds until it has exited.
        while dockerd.send_signal(0):
            time.sleep(0.01)
    with host.firewall_lock:
        _log_failure(host, host.script("dockerd", "start", fault.argument))


@contextlib.contextmanager
def _reboot(host, fault):
    with _signalled(host, fault, 1, signal.SIGKILL):
        host.script("poweroff")
    yield
    with host.firewall_lock:
        _log_failure(host, host.script("poweron"))


@contextlib.contextmanager
def _disable_plugin(host, fault):
    _wait_for_request(host, fault)
    host.run(f"docker plugin disable -f {PLUGIN}").require()
    yield
    _log_failure(host, host.run(f"docker plugin enable {PLUGIN}"))


@contextlib.contextmanager
def _relaunch(host, fault):
    _wait_for_request(host, fault)
    _log_failure(host, host.run(f"weave launch {fault.argument}"))
    yield


@contextlib.contextmanager
def _change_password(host, fault):
    host.run("weave password --change --yes").require()
    yield


@contextlib.contextmanager
def _partition(host, fault):
    _wait_for_request(host, fault)
    host.script("cut").require()
    yield
    host.script("heal")


@contextlib.contextmanager
def _one_way_loss(host, fault):
    table = f"bridge loss_{host}"
    _wait_for_request(host, fault)
    host.lab.switch_nft(
        f"add table {table}; add chain {table} loss {{ type filter hook forward priority 0; }}; "
        f"add rule {table} loss ip saddr {host.address} {fault.argument} drop"
    ).require()
    yield
    host.lab.switch_nft(f"delete table {table}")


@contextlib.contextmanager
def _flush_firewall(host, fault):
    _wait_for_request(host, fault)
    with host.firewall_lock:
        host.run("nft flush ruleset").require()
    yield


@contextlib.contextmanager
def _full_disk(host, fault):
    filler = host.disk / "filler"
    _wait_for_request(host, fault)
    # Ends with ENOSPC. The count is twice the disk's size, in case the disk is not mounted.
    run("dd", "if=/dev/zero", f"of={filler}", "bs=4k", "count=2048")
    yield
    filler.unlink(missing_ok=True)


INJECTORS = {
    "kill daemon": _kill_daemon,
    "pause daemon": _pause_daemon,
    "kill dockerd": _kill_dockerd,
    "reboot": _reboot,
    "disable plugin": _disable_plugin,
    "relaunch": _relaunch,
    "change password": _change_password,
    "partition": _partition,
    "one-way loss": _one_way_loss,
    "flush firewall": _flush_firewall,
    "full disk": _full_disk,
}
