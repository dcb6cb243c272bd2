"""Compares a small and a large host, for density.sh: commands, a restart, and the cost of idling.

usage: interfaces.py BINARY...
"""

import contextlib
import os
import re
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path

from density import LAB, PLUGIN, SERVER, Host, report

ROUNDS = int(os.environ.get("ROUNDS", "5"))
SMALL = (5, 2)
LARGE = tuple(map(int, os.environ.get("LARGE", "150 60").split()))
# Includes each of the daemon's periodic requests to Docker.
IDLE_SECONDS = int(os.environ.get("IDLE", "600"))
PAUSED_SECONDS = min(IDLE_SECONDS, 60)
# For this long after a change, the daemon asks Docker more often.
SETTLING_SECONDS = min(IDLE_SECONDS, 70)
# For this long after `weave flows`, all containers keep counting their flows.
COUNTING_SECONDS = 11

DAEMON = "^/weave plugin ."
ENGINE = ["^dockerd", "containerd --config"]
ALLOW = {"works.weave.allow": "client:80"}
EXIT_DENIED = 4

# Each build's medians, by what they measure.
Figures = dict[str, list[float]]


class Build:
    """A host with the container `client`, which may connect to `far` on the host's peer."""

    def __init__(self, host: Host, peer: Host, binary: str) -> None:
        self.host = host
        self.binary = binary
        self.peer = peer

    def command(self, *words: str) -> list[str]:
        path = Path(f"/run/weave-lab/{LAB}/path").read_text().strip()
        enter = ["nsenter", "-t", str(self.host.pid()), "-m", "-u", "-n", "-p"]
        return [*enter, "env", f"PATH={path}", *words]

    def process(self, pattern: str) -> int:
        for pid in subprocess.check_output(["pgrep", "-f", pattern], text=True).split():
            with contextlib.suppress(FileNotFoundError):
                cgroup = Path(f"/proc/{pid}/cgroup").read_text()
                if re.search(rf"/weave-lab/{LAB}/host{self.host.number}\b", cgroup):
                    return int(pid)
        raise RuntimeError(f"host {self.host.number} has no process {pattern}")

    def milliseconds(self, *words: str, code: int = 0) -> float:
        begin = time.monotonic()
        result = subprocess.run(self.command(*words), capture_output=True, check=False)
        assert result.returncode == code, result
        return (time.monotonic() - begin) * 1000

    def fill(self, containers: int, networks: int) -> None:
        """Adds containers to `app`. A third have a policy, and some have a second network."""
        while (number := len(self.host.residents)) < containers:
            name = f"resident{number}"
            run(self.host, name, {} if number % 3 else ALLOW)
            self.host.residents[name] = None
            if len(self.host.networks) < networks:
                network = f"second{number}"
                add_network(self.host, network)
                self.host.networks.append(network)
                self.host.call("POST", f"/networks/{network}/connect", {"Container": name})

    def allowed_trace(self) -> float:
        return self.milliseconds(self.binary, "trace", "client", "far:80")

    def denied_trace(self) -> float:
        return self.milliseconds(self.binary, "trace", "client", "far:81", code=EXIT_DENIED)

    def first_flows(self) -> float:
        time.sleep(COUNTING_SECONDS)
        return self.milliseconds(self.binary, "flows")

    def run_on_bridge(self) -> float:
        return self.milliseconds("docker", "run", "--rm", "--network=plain", "lab", "true")

    def run_with_gateway(self) -> float:
        options = ["--network=app", "--label=works.weave.gateway=true"]
        return self.milliseconds("docker", "run", "--rm", *options, "lab", "true")

    def restart_pause(self) -> float:
        """Restarts the daemon as an upgrade does, and returns the longest pause of pings."""
        client = self.host.call("GET", "/containers/client/json")["NetworkSettings"]
        sandbox = f"/proc/{self.host.pid()}/root/run/docker/netns/{Path(client['SandboxKey']).name}"
        far = self.peer.call("GET", "/containers/far/json")
        address = far["NetworkSettings"]["Networks"]["app"]["IPAddress"]
        # With a shorter interval, ping would poll.
        ping = ["nsenter", f"--net={sandbox}", "ping", "-Dn", "-i", "0.011", address]
        restart = ["curl", "--unix-socket", "/run/weave/control.sock", "--json", '"restart"']

        with tempfile.TemporaryFile("w+") as log, subprocess.Popen(ping, stdout=log) as pings:
            time.sleep(1)
            # The daemon closes the connection without a response.
            self.milliseconds(*restart, "http://weave/command", code=52)
            time.sleep(10)
            pings.send_signal(signal.SIGINT)
            pings.wait()
            log.seek(0)
            times = [float(at) for at in re.findall(r"\[([\d.]+)\] \d+ bytes", log.read())]
        return max(later - earlier for earlier, later in pairwise([*times, time.time()])) * 1000


def add_network(host: Host, name: str) -> None:
    ipam = {"Driver": PLUGIN, "Options": {"works.weave.network": name}}
    host.call("POST", "/networks/create", {"Name": name, "Driver": PLUGIN, "IPAM": ipam})


def run(host: Host, name: str, labels: dict[str, str]) -> None:
    config = {"NetworkMode": "app"}
    body = {"Image": "lab", "Cmd": SERVER, "Labels": labels, "HostConfig": config}
    host.call("POST", f"/containers/create?name={name}", body)
    host.call("POST", f"/containers/{name}/start")


def cpu_seconds(pid: int) -> float:
    """Returns the CPU time of a process, and of the commands that it has run."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    children = (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")
    # This is the clock that clock_getcpuclockid(3) returns.
    return time.clock_gettime((~pid << 3) | 2) + children


def idle(builds: list[Build], patterns: list[str], seconds: int) -> list[float]:
    """Returns the CPU milliseconds per second that each host's matching processes use."""
    groups = [[build.process(pattern) for pattern in patterns] for build in builds]
    before = [sum(map(cpu_seconds, pids)) for pids in groups]
    time.sleep(seconds)
    after = [sum(map(cpu_seconds, pids)) for pids in groups]
    return [(end - begin) * 1000 / seconds for begin, end in zip(before, after, strict=True)]


@contextlib.contextmanager
def paused(builds: list[Build]) -> Iterator[None]:
    # The supervisor would replace a daemon that does not respond.
    daemons = [build.process(one) for build in builds for one in ("^/weave plugin$", DAEMON)]
    try:
        for pid in daemons:
            os.kill(pid, signal.SIGSTOP)
        yield
    finally:
        for pid in daemons:
            os.kill(pid, signal.SIGCONT)


def measure(builds: list[Build], size: str, steps: dict[str, Callable[[Build], float]]) -> Figures:
    rounds: dict[str, list[list[float]]] = {what: [] for what in steps}
    for _ in range(ROUNDS):
        for what, step in steps.items():
            rounds[what].append([step(build) for build in builds])

    figures = {}
    for what, values in rounds.items():
        report(f"{size} host, {what}", "ms", values)
        figures[f"{size} {what}"] = list(map(statistics.median, zip(*values, strict=True)))
    return figures


def measure_size(builds: list[Build], size: str) -> Figures:
    traces = {"allowed trace": Build.allowed_trace, "denied trace": Build.denied_trace}
    runs = {"run on a bridge": Build.run_on_bridge, "run with a gateway": Build.run_with_gateway}
    figures = measure(builds, size, traces)
    figures |= measure(builds, size, {"first flows": Build.first_flows})
    figures |= measure(builds, size, {"restart pause": Build.restart_pause})
    return figures | measure(builds, size, runs)


def measure_idling(builds: list[Build]) -> Figures:
    time.sleep(SETTLING_SECONDS)
    figures = {"idle with the daemon": idle(builds, [DAEMON, *ENGINE], IDLE_SECONDS)}
    with paused(builds):
        figures["idle without it"] = idle(builds, ENGINE, PAUSED_SECONDS)
    for what, values in figures.items():
        report(f"large host, {what}", "CPU ms/s", [values])
    return figures


def main() -> None:
    binaries = sys.argv[1:]
    builds = []
    for number, binary in enumerate(binaries, 1):
        build = Build(Host(number), Host(number + len(binaries)), binary)
        builds.append(build)
        for host in [build.host, build.peer]:
            add_network(host, "app")
        run(build.peer, "far", ALLOW)
        run(build.host, "client", {})
        # It keeps the network's gateway in place, as on a host that uses one.
        run(build.host, "routed", {"works.weave.gateway": "true"})

    figures: Figures = {}
    for size, counts in [("small", SMALL), ("large", LARGE)]:
        with ThreadPoolExecutor() as pool:
            for filling in [pool.submit(build.fill, *counts) for build in builds]:
                filling.result()
        figures |= measure_size(builds, size)
    figures |= measure_idling(builds)

    for what, baseline, goal in [
        ("idle with the daemon", "idle without it", 3),
        ("large restart pause", "small restart pause", 1.5),
        ("small denied trace", "small allowed trace", 10),
        ("large allowed trace", "small allowed trace", 2),
        ("small run with a gateway", "small run on a bridge", 0.95),
    ]:
        pairs = zip(figures[what], figures[baseline], strict=True)
        ratios = " against ".join(f"{value / base:.2f}" for value, base in pairs)
        print(f"{what} / {baseline}: {ratios}; the goal is at most {goal}")


if __name__ == "__main__":
    main()
