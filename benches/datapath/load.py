"""Generates traffic from a container on the first host to one on the second, and measures it."""

import contextlib
import csv
import functools
import itertools
import json
import os
import re
import shlex
import shutil
import statistics
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from enum import Enum
from pathlib import Path

from .lab import BenchError, wait_until

TUNNEL_PORT, DISCARD_PORT = 6783, 9
TRAFFIC = sys.executable, "-I", "-S", str(Path(__file__).with_name("traffic.py"))
# Seconds between two requests beside a bulk stream, which leaves the CPUs to the stream.
PROBE_INTERVAL = 0.005
# Seconds between two pings. With 10 ms or less, ping polls instead of sleeping.
PING_INTERVAL = 0.02
# Seconds beyond twice the highest RTT after which the last pings count as lost.
PING_PATIENCE = 0.1
# Seconds for a stream or a flood to reach its full speed on a fast link.
RAMP_UP = 0.3
# Seconds for cubic to build a queue at a slow card, and seconds of pings after that.
SLOW_RAMP_UP, SLOW_PINGS = 6, 6
MANY_FLOWS = 16
FLOODERS = 3
# On both hosts together, since they share the machine's CPUs.
BUSY_CONTAINERS = 8

# Every server has its own port, because the containers of the bare link share a namespace.
_ports = itertools.count(10_000)


class Metric(Enum):
    """A measured quantity. The value is its column heading."""

    TCP = "TCP, Gb/s"
    SLOW_TCP = "TCP, Mb/s"
    CPU = "CPU s/GB"
    RTT = "RTT back to back, µs"
    REQUEST_CPU = "daemons' CPU per request, µs"
    LOADED_RTT = "RTT beside a stream, µs"
    LOADED_RTT_P99 = "p99 beside a stream, µs"
    REQUESTS = "requests/s"
    REDIS = "Redis GET/s"
    IDLE_MEMORY = "idle memory, MB"
    PEAK_MEMORY = "peak RSS, MB"
    STREAM_PING = "ping beside a stream, ms"
    MACHINE_LOAD = "machine's CPU use, %"
    FLOOD_PING = "ping beside a flood, ms"
    PING_LOSS = "pings lost, %"
    FLOOD_RATE = "flood delivered, packets/s"
    MANY_FLOWS = f"TCP, {MANY_FLOWS} flows, Gb/s"
    BUSIEST_THREAD = "busiest thread, CPU s/GB"
    INVALID_PACKETS = "TCP beside invalid packets / baseline"
    START = "`docker run --rm`, ms"


class Load:
    """The measurements on one network. Each returns its results by metric."""

    def __init__(self, lab, network):
        self._lab = lab
        self._network = network
        self._client, self._server = map(network.add_container, lab.hosts[:2])
        self._pids = [daemon.pid for daemon in network.daemons]
        self._servers = {}
        self._idle_memory = None
        self._wait_for_connection(self._client)

    def idle_memory(self):
        """Unlike VmRSS, RssAnon does not depend on which pages of the binary are cached."""
        if self._idle_memory is None:
            self._idle_memory = self._memory(Metric.IDLE_MEMORY, "RssAnon")
        return self._idle_memory

    def peak_memory(self):
        return self._memory(Metric.PEAK_MEMORY, "VmHWM")

    def throughput(self):
        with self._iperf_server() as port:
            before = _machine_cpu_seconds()
            rate, gigabytes = self._transfer(port, seconds=1)
            return {Metric.TCP: rate, Metric.CPU: (_machine_cpu_seconds() - before) / gigabytes}

    def round_trips(self):
        median, _, _ = self._requests(seconds=0.2)
        return {Metric.RTT: median}

    def sparse_requests(self) -> dict:
        if not self._pids:
            return {}
        self._echo_port()
        before = self._daemon_cpu_seconds()
        _, _, per_second = self._requests(seconds=1, interval=PROBE_INTERVAL)
        return {Metric.REQUEST_CPU: (self._daemon_cpu_seconds() - before) / per_second * 1e6}

    def loaded_round_trips(self):
        with self._endless_stream():
            median, p99, _ = self._requests(seconds=1, interval=PROBE_INTERVAL)
        return {Metric.LOADED_RTT: median, Metric.LOADED_RTT_P99: p99}

    def redis(self):
        return {Metric.REDIS: self._redis(requests=40_000)}

    def request_rates(self):
        """Runs client and server on one CPU, so the rates show CPU time instead of wake-ups."""
        pin = "taskset", "-c", str(max(os.sched_getaffinity(0)))
        _, _, rate = self._requests(seconds=0.15, pin=pin)
        return {Metric.REQUESTS: rate, Metric.REDIS: self._redis(requests=12_000, pin=pin)}

    def slow_card(self, megabits):
        """Limits the sender's card. The FIFO has the default length of an Ethernet device's."""
        card = self._lab.hosts[0]
        card.sh(
            f"""tc qdisc del dev eth0 root 2>/dev/null || true
            tc qdisc add dev eth0 root handle 1: htb default 1
            tc class add dev eth0 parent 1: classid 1:1 htb rate {megabits}mbit quantum 1514
            tc qdisc add dev eth0 parent 1:1 pfifo limit 1000"""
        )
        with self._iperf_server() as port, ThreadPoolExecutor(1) as background:
            stream = background.submit(self._transfer, port, SLOW_RAMP_UP + SLOW_PINGS, "-C cubic")
            time.sleep(SLOW_RAMP_UP)
            before = _machine_cpu_seconds()
            median, _ = self._ping(self._client, SLOW_PINGS, interval=0.1)
            load = (_machine_cpu_seconds() - before) / SLOW_PINGS / os.cpu_count()
            rate, _ = stream.result()
        return {
            Metric.SLOW_TCP: rate * 1000,
            Metric.STREAM_PING: median,
            Metric.MACHINE_LOAD: load * 100,
        }

    def udp_flood(self):
        """Pings from another container, first beside a TCP stream and then beside a UDP flood."""
        neighbour = self._neighbour
        with self._endless_stream():
            beside_stream, _ = self._ping(neighbour, seconds=1)

        flood = *TRAFFIC, "flood", self._server.address, DISCARD_PORT
        with contextlib.ExitStack() as flooders:
            for _ in range(FLOODERS):
                flooders.enter_context(self._client.running(*flood))
            time.sleep(RAMP_UP)
            before, start = self._discarded_datagrams(), time.monotonic()
            beside_flood, loss = self._ping(neighbour, seconds=2)
            rate = (self._discarded_datagrams() - before) / (time.monotonic() - start)
        return {
            Metric.STREAM_PING: beside_stream,
            Metric.FLOOD_PING: beside_flood,
            Metric.PING_LOSS: loss,
            Metric.FLOOD_RATE: rate,
        }

    def busy_host(self):
        """Measures a stream, and the RTT beside it, while other containers use all the CPU time."""
        containers = _busy_containers(self._lab)
        self._echo_port()
        with self._iperf_server() as port, contextlib.ExitStack() as stack:
            for container in containers:
                stack.enter_context(container.running("sh", "-c", "while :; do :; done"))
            time.sleep(RAMP_UP)
            stream = stack.enter_context(ThreadPoolExecutor(1)).submit(self._transfer, port, 3)
            time.sleep(RAMP_UP)
            median, p99, _ = self._requests(seconds=2.4, interval=PROBE_INTERVAL)
            rate, _ = stream.result()
        return {Metric.TCP: rate, Metric.LOADED_RTT: median, Metric.LOADED_RTT_P99: p99}

    def many_flows(self):
        with self._iperf_server() as port:
            before = self._thread_cpu_seconds()
            rate, gigabytes = self._transfer(port, 1, f"-P {MANY_FLOWS}")
            after = self._thread_cpu_seconds()
        busiest = max(seconds - before.get(thread, 0) for thread, seconds in after.items())
        return {Metric.MANY_FLOWS: rate, Metric.BUSIEST_THREAD: busiest / gigabytes}

    def invalid_packets(self):
        """Compares with the same packets to a filtered port, since sending takes CPU time too."""
        _, victim, attacker = self._lab.hosts
        victim.sh(
            f"""nft 'add table ip invalid
            add chain ip invalid input {{ type filter hook input priority 0; }}
            flush chain ip invalid input
            add rule ip invalid input udp dport {DISCARD_PORT} drop'"""
        )
        rates = {}
        for target in (DISCARD_PORT, TUNNEL_PORT):
            with attacker.running(*TRAFFIC, "invalid", victim.underlay, target):
                with self._iperf_server() as port:
                    rates[target], _ = self._transfer(port, seconds=1)
        return {Metric.INVALID_PACKETS: rates[TUNNEL_PORT] / rates[DISCARD_PORT]}

    @functools.cached_property
    def _neighbour(self):
        """Another container on the client's host."""
        container = self._network.add_container(self._lab.hosts[0])
        self._wait_for_connection(container)
        return container

    def _wait_for_connection(self, container):
        ping = f"ping -c 1 -W 1 {self._server.address}"
        wait_until("the containers are connected", lambda: container.sh(ping))

    def _memory(self, metric, field):
        statuses = [Path(f"/proc/{pid}/status").read_text() for pid in self._pids]
        kibibytes = [int(re.search(rf"{field}:\s+(\d+)", status)[1]) for status in statuses]
        return {metric: max(kibibytes) * 1024 / 1e6} if kibibytes else {}

    def _serve(self, *argv):
        """Starts a server unless it is running, and returns the port that replaces `{}`."""
        if argv not in self._servers:
            port = next(_ports)
            self._server.start(*(argument.format(port) for argument in argv))
            self._wait_for_server(port)
            self._servers[argv] = port
        return self._servers[argv]

    def _wait_for_server(self, port):
        wait_until("the server listens", lambda: self._server.sh(f"ss -Hltn sport = :{port}"))

    @contextlib.contextmanager
    def _iperf_server(self):
        """Yields the port of a new server. An old one may still be busy with its last client."""
        port = next(_ports)
        with self._server.running("iperf3", "-s", "-p", port):
            self._wait_for_server(port)
            yield port

    def _transfer(self, port, seconds, options=""):
        """Returns the received rate in Gb/s, and the received gigabytes."""
        command = f"iperf3 -J -c {self._server.address} -p {port} -t {seconds} {options}"
        result = json.loads(self._client.sh(command))
        if "error" in result:
            raise BenchError(f"`{command}` failed: {result['error']}")
        received = result["end"]["sum_received"]
        return received["bits_per_second"] / 1e9, received["bytes"] / 1e9

    @contextlib.contextmanager
    def _endless_stream(self):
        with self._iperf_server() as port:
            with self._client.running("iperf3", "-c", self._server.address, "-p", port, "-t", 0):
                time.sleep(RAMP_UP)
                yield

    def _echo_port(self, pin=()):
        return self._serve(*pin, "socat", "TCP-LISTEN:{},fork,nodelay", "EXEC:cat,nofork")

    def _requests(self, seconds, interval=0, pin=()):
        """Returns the median and p99 RTT of one-byte requests over TCP in µs, and their rate."""
        arguments = self._server.address, self._echo_port(pin), seconds, interval
        command = shlex.join([*pin, *TRAFFIC, "requests", *map(str, arguments)])
        return [float(figure) for figure in self._client.sh(command).split()]

    def _redis(self, requests, pin=()):
        # One program has all the names. Debian's redis-server package would also start a service.
        server = self._server.directory / "redis-server"
        if not server.exists():
            server.symlink_to(shutil.which("redis-check-rdb"))
        port = self._serve(*pin, str(server), *"--port {} --protected-mode no --save".split(), "")
        options = f"-h {self._server.address} -p {port} -c 50 -n {requests} -t get --csv"
        output = self._client.sh(f"{shlex.join(pin)} redis-benchmark {options}")
        [row] = csv.DictReader(output.splitlines())
        return float(row["rps"])

    def _ping(self, container, seconds, interval=PING_INTERVAL):
        """Returns the median RTT of the answered pings in ms, and the percentage of lost ones."""
        output = container.sh(f"ping -n -i {interval} -w {seconds} {self._server.address} || true")
        replies = re.findall(r"icmp_seq=(\d+) .*time=([\d.]+) ms", output)
        times = {int(sequence): float(rtt) for sequence, rtt in replies}
        if not times:
            raise BenchError(f"no ping was answered: {output}")
        # The last pings may still have been on their way.
        sent = int(re.search(r"(\d+) packets transmitted", output)[1])
        patience = 2 * max(times.values()) / 1000 + PING_PATIENCE
        due = max(*times, sent - round(patience / interval))
        return statistics.median(times.values()), 100 * (1 - len(times) / due)

    def _discarded_datagrams(self):
        names, values = self._server.sh("grep ^Udp: /proc/net/snmp").splitlines()
        return int(dict(zip(names.split(), values.split()))["NoPorts"])

    def _daemon_cpu_seconds(self) -> float:
        """Reads the clock that clock_getcpuclockid(3) would return, which is finer than a tick."""
        return sum(time.clock_gettime(~pid << 3 | 2) for pid in self._pids)

    def _thread_cpu_seconds(self):
        threads = [thread for pid in self._pids for thread in Path(f"/proc/{pid}/task").iterdir()]
        # The name in field 2 ends with a parenthesis. Fields 14 and 15 are the times (proc(5)).
        times = {}
        for thread in threads:
            # A thread of a pool may have exited since it was listed.
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                fields = (thread / "stat").read_text().rpartition(")")[2].split()
                times[thread] = _seconds(fields[11:13])
        return times


@functools.cache
def _busy_containers(lab):
    """Returns the containers for the busy loops, which all networks of a lab share."""
    return [lab.hosts[number % 2].run("none") for number in range(BUSY_CONTAINERS)]


def _machine_cpu_seconds():
    """Excludes idle, iowait and steal time."""
    _, user, nice, system, _, _, irq, softirq, *_ = Path("/proc/stat").read_text().split()
    return _seconds([user, nice, system, irq, softirq])


def _seconds(ticks):
    return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")
