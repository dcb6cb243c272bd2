"""The measurements of density.sh, on the hosts that it has prepared.

usage: density.py BUILDS
"""

import http.client
import itertools
import json
import os
import socket
import statistics
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

LAB = os.environ["LAB"]
PLUGIN = "weaveworks/net-plugin:latest"

# The network and the labels of each kind of container. With `networks`, each resident has a
# network of its own.
KINDS = {
    "bridge": ("plain", {}),
    "plain": ("web", {}),
    "allow": ("guarded", {"works.weave.allow": "client:80"}),
    "egress": ("closed", {"works.weave.egress": "api.example.com:443, 192.0.2.0/24:5432"}),
    "publish": ("web", {"works.weave.publish": "{port}:80"}),
    "publish6": ("web", {"works.weave.publish": "{port}:80"}),
    "silent": ("web", {"works.weave.publish": "{port}:80"}),
    "networks": ("web", {}),
}

# The containers listen on IPv4, except for these kinds.
SERVER = ["socat", "TCP4-LISTEN:80,fork,reuseaddr", "EXEC:echo up"]
COMMANDS = {
    "publish6": ["socat", "TCP6-LISTEN:80,fork,reuseaddr", "EXEC:echo up"],
    "silent": ["sleep", "86400"],
}

CHANGES_PER_ROUND = 4
# The time for the daemon to finish its work after a start, and after a removal.
PAUSE_SECONDS = 0.3
# Until then, the daemon checks new containers more often.
SETTLING_SECONDS = 40
# Includes one of the daemon's full listings of Docker's containers.
REST_SECONDS = 30

# Prints the first of the given ports that does not answer.
FIRST_CLOSED = """for port; do
  [ "$(socat -T1 - TCP:$0:$port,connect-timeout=1 </dev/null 2>&1)" = up ] || { echo $port; exit; }
done"""


class Host:
    """A lab host with its Engine and its daemon."""

    def __init__(self, number):
        self.number = number
        self.ports = itertools.count(20000)
        self.residents = {}
        self.networks = []

    def pid(self):
        return int(Path(f"/run/weave-lab/{LAB}/host{self.number}/pid").read_text())

    def call(self, method, path, body=None):
        engine = http.client.HTTPConnection("docker")
        engine.sock = socket.socket(socket.AF_UNIX)
        engine.sock.connect(f"/proc/{self.pid()}/root/run/docker.sock")
        engine.request(method, path, body and json.dumps(body), {"Content-Type": "application/json"})

        response = engine.getresponse()
        text = response.read()
        engine.close()
        assert response.status < 300, (path, text)
        return json.loads(text) if text else None

    def cpu_clock(self):
        """Returns the daemon's CPU clock, which includes threads that have exited."""
        for pid in subprocess.check_output(["pgrep", "-f", "^/weave plugin ."], text=True).split():
            if f"/weave-lab/{LAB}/host{self.number}/" in Path(f"/proc/{pid}/cgroup").read_text():
                # This is what clock_getcpuclockid(3) returns.
                return (~int(pid) << 3) | 2
        raise RuntimeError(f"host {self.number} has no daemon")

    def start(self, kind, network=None):
        """Starts a container, and returns its ID and the port that it may have published."""
        default_network, labels = KINDS[kind]
        port = next(self.ports)
        body = {
            "Image": "lab",
            "Cmd": COMMANDS.get(kind, SERVER),
            "Labels": {key: value.format(port=port) for key, value in labels.items()},
            "HostConfig": {
                "NetworkMode": network or default_network,
                "RestartPolicy": {"Name": "always"},
            },
        }
        container = self.call("POST", "/containers/create", body)["Id"]
        self.call("POST", f"/containers/{container}/start")
        return container, port

    def remove(self, container):
        self.call("DELETE", f"/containers/{container}?force=1")

    def add_network(self):
        high, low = divmod(len(self.networks), 256)
        body = {
            "Name": f"own{len(self.networks)}",
            "Driver": PLUGIN,
            "IPAM": {"Config": [{"Subnet": f"10.{100 + high}.{low}.0/24"}]},
        }
        self.networks.append(self.call("POST", "/networks/create", body)["Id"])
        return body["Name"]

    def fill(self, kind, count):
        while len(self.residents) < count:
            container, port = self.start(kind, self.add_network() if kind == "networks" else None)
            self.residents[container] = port

    def empty(self):
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(self.remove, self.residents))
        for network in self.networks:
            self.call("DELETE", f"/networks/{network}")
        self.residents, self.networks = {}, []

    def change(self, kind):
        """Returns the daemon's CPU milliseconds for one start and removal, over one round."""
        clock = self.cpu_clock()
        before = time.clock_gettime(clock)
        for _ in range(CHANGES_PER_ROUND):
            container, _ = self.start(kind)
            time.sleep(PAUSE_SECONDS)
            self.remove(container)
            time.sleep(PAUSE_SECONDS)
        return (time.clock_gettime(clock) - before) * 1000 / CHANGES_PER_ROUND

    def reboot(self, peer):
        """Returns the seconds from the start of a boot until `peer` reaches all published ports."""
        subprocess.run(["tests/lab/lab.sh", "poweroff", str(self.number)], check=True)
        begin = time.monotonic()
        boot = subprocess.Popen(["tests/lab/lab.sh", "poweron", str(self.number)])

        ports = [str(port) for port in self.residents.values()]
        probe = ["nsenter", "-t", str(peer.pid()), "-n", "sh", "-c", FIRST_CLOSED]
        probe.append(f"192.168.77.{self.number}")
        while closed := subprocess.check_output(probe + ports, text=True).strip():
            assert time.monotonic() - begin < 600, f"port {closed} stays closed"
            ports = ports[ports.index(closed) :]
            time.sleep(0.5)

        seconds = time.monotonic() - begin
        boot.wait()
        return seconds


def at_rest(hosts):
    """Returns the share of a core that each daemon uses, in per cent."""
    clocks = [host.cpu_clock() for host in hosts]
    before = [time.clock_gettime(clock) for clock in clocks]
    time.sleep(REST_SECONDS)
    after = [time.clock_gettime(clock) for clock in clocks]
    return [(end - begin) * 100 / REST_SECONDS for begin, end in zip(before, after)]


def report(what, unit, rounds):
    """Prints the medians of `rounds`, each of which has one value per build."""
    medians = [f"{statistics.median(values):.2f}" for values in zip(*rounds)]
    line = f"{what}: {medians[0]} {unit}"
    if len(medians) > 1:
        ratio = statistics.median(own / other for own, other in rounds)
        line += f" against {medians[1]}, ratio {ratio:.2f}"
    print(line, flush=True)


def measure(hosts, kind, count):
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda host: host.fill(kind, count), hosts))
    time.sleep(SETTLING_SECONDS if count > 0 else 3)

    if count > 0:
        report(f"{kind}, at rest with {count}", "% of a core", [at_rest(hosts)])
    rounds = [[host.change(kind) for host in hosts] for _ in range(int(os.environ.get("ROUNDS", 5)))]
    report(f"{kind}, start and removal beside {count}", "CPU ms", rounds)


def main():
    builds = int(sys.argv[1])
    hosts = [Host(number) for number in range(1, builds + 1)]
    counts = sorted(map(int, os.environ.get("RESIDENTS", "0 150").split()))

    for kind in os.environ.get("KINDS", " ".join(KINDS)).split():
        for count in counts:
            if count > 0 or kind != "networks":
                measure(hosts, kind, count)

        if kind == "publish" and os.environ.get("REBOOT") != "0":
            seconds = [host.reboot(Host(host.number + builds)) for host in hosts]
            report(f"{kind}, reboot until all {counts[-1]} answer", "s", [seconds])
        for host in hosts:
            host.empty()


if __name__ == "__main__":
    main()
