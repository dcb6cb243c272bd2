"""The lab and its hosts: a wrapper around tests/lab/lab.sh."""

import contextlib
import ctypes
import fcntl
import http.client
import json
import math
import os
import shutil
import signal
import socket
import subprocess
import threading
import time
from concurrent import futures
from pathlib import Path
from typing import NamedTuple

REPOSITORY = Path(__file__).resolve().parents[2]
# Hosts have their own /run and /var/lib, but share /tmp with the machine.
WORK_DIRECTORY = Path("/tmp/weave-chaos")
HOST_COUNT = 4
STATUS_ADDRESS = ("127.0.0.1", 6782)
# Seconds. Longer than lab.sh waits for dockerd, so that its more specific error wins.
COMMAND_TIMEOUT = 300
HTTP_TIMEOUT = 20
# Seconds for which a daemon may outlive the command that has stopped its plugin.
EXIT_TIMEOUT = 2
CONNTRACK_BUCKETS = Path("/sys/module/nf_conntrack/parameters/hashsize")
# The kernel's default on a machine with 1 to 4 GB (Documentation/networking/nf_conntrack-sysctl).
MIN_CONNTRACK_BUCKETS = 65536
LIBC = ctypes.CDLL(None, use_errno=True)


class LabError(Exception):
    """A command that the test itself depends on has failed."""


class Result(NamedTuple):
    """The exit code of a command (None after a timeout) and its combined output."""

    code: int | None
    output: str

    @property
    def ok(self):
        return self.code == 0

    def require(self):
        """Returns the output, or raises LabError if the command failed."""
        if not self.ok:
            raise LabError(f"exit code {self.code}: {self.output}")
        return self.output


def run(*argv, env=None):
    """Runs a command on the machine. A timeout kills its whole process group."""
    with subprocess.Popen(
        [str(argument) for argument in argv],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        env=env,
        errors="replace",
        start_new_session=True,
    ) as child:
        try:
            output, _ = child.communicate(timeout=COMMAND_TIMEOUT)
        except subprocess.TimeoutExpired:
            os.killpg(child.pid, signal.SIGKILL)
            return Result(None, f"timed out after {COMMAND_TIMEOUT} s")
        return Result(child.returncode, output.strip())


def parallel(function, items):
    """Like `map`, but with one thread for each item. Returns a list."""
    items = list(items)
    with futures.ThreadPoolExecutor(max(1, len(items))) as pool:
        return list(pool.map(function, items))


def http_get(family, address, path):
    """Returns the body of a response. Raises FileNotFoundError for 404, otherwise OSError."""
    with socket.socket(family) as connection:
        connection.settimeout(HTTP_TIMEOUT)
        client = http.client.HTTPConnection("localhost")
        client.sock = connection
        try:
            connection.connect(address)
            client.request("GET", path)
            response = client.getresponse()
            body = response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            raise OSError(f"GET {path} at {address}: {error!r}") from error
    if response.status != 200:
        kind = FileNotFoundError if response.status == 404 else OSError
        raise kind(f"GET {path}: {response.status} {body[:200]}")
    return body


class Lab:
    """A lab of four hosts. As a context manager, it starts them and removes them again."""

    def __init__(self, name, engine, bundle):
        self.name = name
        self.bundle = bundle
        self.logs = WORK_DIRECTORY / f"{name}-{time.strftime('%Y%m%d-%H%M%S')}"
        self.visitor_log = self.logs / "visitor.log"
        # The output of each command that has panicked. Most callers tolerate a failed command.
        self.panic_log = self.logs / "command-panics.log"
        # The path is predictable so that the next run can clean up after one that was killed.
        self.scratch = WORK_DIRECTORY / f"{name}.scratch"
        self.hosts = [Host(self, number) for number in range(1, HOST_COUNT + 1)]
        self.closing = threading.Event()
        self._environment = dict(os.environ, LAB=name, ENGINE=engine)
        self._pool = futures.ThreadPoolExecutor(max_workers=100)
        self._jobs = []
        self._lock_file = None

    def __enter__(self):
        _require_conntrack_buckets()
        self._lock()
        self.logs.mkdir(parents=True, exist_ok=True)
        try:
            self._remove()
            self._create()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, signal.SIG_IGN)
        self.closing.set()
        # A host that is booting can only be stopped once lab.sh has recorded its pid.
        futures.wait(self._jobs, timeout=10)
        for host in self.hosts:
            (self.logs / f"dockerd-{host}.log").write_text(self._script("log", host.number).output)
        self._remove()
        self._pool.shutdown(cancel_futures=True)
        os.unlink(self._lock_file.name)
        self._lock_file.close()

    def has_logged(self, message):
        """Whether the log of any host's dockerd contains `message`."""
        return any(message in host.dockerd_log() for host in self.hosts)

    def host(self, number):
        return self.hosts[number - 1]

    def script(self, *arguments):
        """Runs lab.sh."""
        if self.closing.is_set():
            raise LabError("the lab is shutting down")
        return self._script(*arguments)

    def switch_nft(self, commands, *options):
        """Runs nft on the switch that connects the hosts."""
        return run("ip", "netns", "exec", f"weave-lab-{self.name}", "nft", *options, commands)

    def background(self, function, *arguments):
        """Calls a function on another thread and returns its future."""
        job = self._pool.submit(function, *arguments)
        self._jobs = [other for other in self._jobs if not other.done()] + [job]
        return job

    def sleep(self, seconds):
        """Sleeps, but not beyond the start of the shutdown."""
        self.closing.wait(max(0, seconds))

    def log(self, text):
        """Appends a line to the event log. One short write is atomic, so threads need no lock."""
        now = time.time()
        clock = time.strftime("%T", time.localtime(now))
        with open(self.logs / "events.log", "a") as file:
            file.write(f"{clock}.{int(now % 1 * 1000):03} {text}\n")

    def _script(self, *arguments):
        return run(REPOSITORY / "tests/lab/lab.sh", *arguments, env=self._environment)

    def _lock(self):
        self._lock_file = open(f"/run/lock/weave-chaos-{self.name}", "w")
        try:
            fcntl.flock(self._lock_file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise LabError(f"another run uses the lab '{self.name}': set LAB") from None

    def _create(self):
        self.scratch.mkdir()
        # A copy, so that rebuilding the bundle during a run does not upgrade the hosts.
        shutil.copy(self.bundle / "rootfs/weave", self.scratch / "weave")
        for host in self.hosts:
            host.disk.mkdir()
            run("mount", "-t", "tmpfs", "-o", "size=4m,mode=700", "tmpfs", host.disk).require()
        self.script("up", HOST_COUNT).require()
        self.script("image").require()
        for host in self.hosts:
            host.run(f"rmdir /var/lib/weave && ln -s {host.disk} /var/lib/weave").require()

    def _remove(self):
        self._script("down")
        for host in self.hosts:
            run("umount", "--lazy", host.disk)
        shutil.rmtree(self.scratch, ignore_errors=True)


class Host:
    """One host of the lab. All process ids are those of the host's own PID namespace."""

    def __init__(self, lab, number):
        self.lab = lab
        self.number = number
        self.address = underlay_address(number)
        # Holds /var/lib/weave. It survives reboots and is small enough to be filled.
        self.disk = lab.scratch / f"disk{number}"
        # When a fault last stopped or paused the daemon, by `time.monotonic`.
        self.interrupted_at = 0
        # Until when the test may be the cause of a daemon's exit, by `time.monotonic`.
        self.may_restart_until = 0
        # The pids of the daemons that a fault kills, until `crashes` has seen them exit.
        self.killed_daemons = set()
        # The faults of this round, as `faults.Span`.
        self.faults = []
        # Delays a flush while dockerd starts. Even without the plugin, dockerd cannot set up its
        # bridges if its chains vanish meanwhile.
        self.firewall_lock = threading.Lock()

    def __str__(self):
        return f"host{self.number}"

    @property
    def root(self):
        """The host's file system. Raises OSError while the host is powered off."""
        pid = Path(f"/run/weave-lab/{self.lab.name}/{self}/pid").read_text().strip()
        return Path("/proc", pid, "root")

    def run(self, command):
        """Runs a shell command on the host, with the `weave` under test first in PATH."""
        result = self.script("exec", "sh", "-c", f"PATH={self.lab.scratch}:$PATH; {command}")
        if "panicked at" in result.output:
            with open(self.lab.panic_log, "a") as file:
                file.write(f"{self}: {command}\n{result.output}\n")
        return result

    def script(self, command, *arguments):
        """Runs a command of lab.sh that takes the host's number as its first argument."""
        return self.lab.script(command, self.number, *arguments)

    def dockerd_log(self):
        """The output of dockerd and the plugin since the lab was created."""
        return self.script("log").require()

    @contextlib.contextmanager
    def restarting_plugin(self):
        """Declares that the test stops or restarts the plugin. The daemon still must not crash."""
        self.may_restart_until = math.inf
        try:
            yield
        finally:
            self.may_restart_until = time.monotonic() + EXIT_TIMEOUT

    def docker(self, path):
        """Returns a decoded response of the Docker API."""
        return json.loads(self.unix_get("run/docker.sock", path))

    def unix_get(self, socket_path, path):
        """Sends an HTTP request to a Unix socket, which is named relative to the host's root."""
        return http_get(socket.AF_UNIX, str(self.root / socket_path), path)

    def status(self, path):
        """Returns a page of the daemon's status server."""
        return self.in_netns(1, http_get, socket.AF_INET, STATUS_ADDRESS, path)

    def in_netns(self, pid, function, *arguments):
        """Calls a function in the network namespace of a process."""
        own = open("/proc/thread-self/ns/net", "rb", buffering=0)
        with own, open(f"{self.root}/proc/{pid}/ns/net", "rb", buffering=0) as other:
            _enter(other)
            try:
                return function(*arguments)
            finally:
                _enter(own)

    def daemon_pid(self):
        """The daemon's process id, or None. Its supervisor has no argument after `plugin`."""
        result = self.run("pgrep --newest --full '^/weave plugin .'")
        return int(result.output) if result.ok else None

    def dockerd_pid(self):
        """The process id of dockerd, or None."""
        result = self.run("pgrep --pidfile /run/docker.pid")
        return int(result.output) if result.ok else None


class Process:
    """A context manager for signalling a process of a host without the delay of running `kill`.

    It holds a pidfd, so a signal cannot hit another process that has the same pid after a reboot.
    """

    def __init__(self, host, pid):
        self.pid = pid
        try:
            self._pidfd = os.open(host.root / f"proc/{pid}", os.O_DIRECTORY)
        except OSError as error:
            raise LabError(f"the process is not running on {host}") from error

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def close(self):
        os.close(self._pidfd)

    def send_signal(self, number):
        """Returns whether the process still existed."""
        try:
            signal.pidfd_send_signal(self._pidfd, number)
        except ProcessLookupError:
            return False
        return True


def underlay_address(number):
    """The address that lab.sh gives a host."""
    return f"192.168.77.{number}"


def _enter(namespace):
    """Moves the calling thread into the namespace that is open as this file."""
    if LIBC.setns(namespace.fileno(), 0) != 0:
        raise OSError(ctypes.get_errno(), f"setns to {namespace.name} failed")


def _require_conntrack_buckets():
    """Raises LabError if the kernel would lose probes because its conntrack table is too small.

    All namespaces share one hash table, to which the probes add hundreds of thousands of entries.
    The kernel silently drops new connections once a chain is longer than 50 (MIN_CHAINLEN in
    net/netfilter/nf_conntrack_core.c). Failed checks are repeated, which keeps the table full.
    """
    # A module that is not loaded yet will get the default size.
    if not CONNTRACK_BUCKETS.exists():
        return

    buckets = int(CONNTRACK_BUCKETS.read_text())
    if buckets < MIN_CONNTRACK_BUCKETS:
        raise LabError(
            f"the conntrack table has only {buckets} buckets, so the kernel would drop probes: "
            f"run `echo {MIN_CONNTRACK_BUCKETS} >{CONNTRACK_BUCKETS}`"
        )
