"""Generates traffic from the first host to the second, and measures it."""

import contextlib
import csv
import json
import os
import re
import shutil
import socket
import statistics
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from enum import Enum
from pathlib import Path

from .lab import TIMEOUT, stop, wait_until

ECHO_PORT, IPERF_PORT, REDIS_PORT, TUNNEL_PORT, DROPPED_PORT = 7, 5201, 6379, 6783, 9
# Seconds between two requests beside a bulk stream, which leaves the CPUs to the stream.
PROBE_INTERVAL = 0.005
# Seconds for a stream to reach its full speed.
RAMP_UP = 0.5
# Requests for each second of a measurement, at about the rate of the encrypted networks.
REDIS_REQUESTS = 25_000
MANY_FLOWS = 16


class Metric(Enum):
    """A measured quantity. The value is its column heading."""

    TCP = "TCP, Gb/s"
    CPU = "CPU s/GB"
    RTT = "RTT back to back, µs"
    BUSY_RTT = "RTT beside a stream, µs"
    BUSY_RTT_P99 = "p99 beside a stream, µs"
    REDIS = "Redis GET/s"
    IDLE_MEMORY = "idle memory, MB"
    PEAK_MEMORY = "peak RSS, MB"
    MANY_FLOWS = f"TCP, {MANY_FLOWS} flows, Gb/s"
    BUSIEST_THREAD = "busiest thread, CPU s/GB"
    FLOODED = "TCP during a flood / baseline"


class Load:
    """The measurements on one network. Each returns its results by metric."""

    def __init__(self, lab, daemons, seconds):
        self._lab = lab
        self._client, self._server = lab.hosts[:2]
        self._pids = [daemon.pid for daemon in daemons]
        self._seconds = seconds
        self._ports = set()
        ping = f"ping -c 1 -W 1 {self._server.overlay}"
        wait_until("the hosts are connected", lambda: self._client.sh(ping))
        self._serve(IPERF_PORT, "iperf3", "-s")

    def throughput(self):
        before = _machine_cpu_seconds()
        rate, gigabytes = self._stream(self._seconds)
        return {Metric.TCP: rate, Metric.CPU: (_machine_cpu_seconds() - before) / gigabytes}

    def round_trips(self):
        idle = self._ping_pong(self._seconds / 2, interval=0)
        with ThreadPoolExecutor(1) as background:
            stream = background.submit(self._stream, self._seconds + 1)
            time.sleep(RAMP_UP)
            busy = self._ping_pong(self._seconds, PROBE_INTERVAL)
            stream.result()
        return {
            Metric.RTT: statistics.median(idle),
            Metric.BUSY_RTT: statistics.median(busy),
            Metric.BUSY_RTT_P99: sorted(busy)[len(busy) * 99 // 100],
        }

    def redis(self):
        # One program has all the names. Debian's redis-server package would also start a service.
        server = self._server.directory / "redis-server"
        if not server.exists():
            server.symlink_to(shutil.which("redis-check-rdb"))
        self._serve(REDIS_PORT, server, "--save", "", "--protected-mode", "no")
        options = f"-c 50 -n {REDIS_REQUESTS * self._seconds} -t get --csv"
        output = self._client.sh(f"redis-benchmark -h {self._server.overlay} {options}")
        [row] = csv.DictReader(output.splitlines())
        return {Metric.REDIS: float(row["rps"])}

    def many_flows(self):
        before = self._thread_cpu_seconds()
        rate, gigabytes = self._stream(self._seconds, f"-P {MANY_FLOWS}")
        after = self._thread_cpu_seconds()
        busiest = max(seconds - before.get(thread, 0) for thread, seconds in after.items())
        return {Metric.MANY_FLOWS: rate, Metric.BUSIEST_THREAD: busiest / gigabytes}

    def flood(self):
        """Compares with a flood to a filtered port, since sending takes CPU time as well."""
        self._server.sh(
            f"""nft 'add table ip flood
            add chain ip flood input {{ type filter hook input priority 0; }}
            add rule ip flood input udp dport {DROPPED_PORT} drop'"""
        )
        flood = sys.executable, Path(__file__).with_name("flood.py"), self._server.underlay
        rates = {}
        for port in (DROPPED_PORT, TUNNEL_PORT):
            sender = self._lab.hosts[2].start(*flood, port)
            rates[port], _ = self._stream(self._seconds)
            stop(sender)
        self._server.sh("nft delete table ip flood")
        return {Metric.FLOODED: rates[TUNNEL_PORT] / rates[DROPPED_PORT]}

    def idle_memory(self):
        """Unlike VmRSS, RssAnon does not depend on which pages of the binary are cached."""
        return self._memory(Metric.IDLE_MEMORY, "RssAnon")

    def peak_memory(self):
        return self._memory(Metric.PEAK_MEMORY, "VmHWM")

    def _memory(self, metric, field):
        statuses = [Path(f"/proc/{pid}/status").read_text() for pid in self._pids]
        kibibytes = [int(re.search(rf"{field}:\s+(\d+)", status)[1]) for status in statuses]
        return {metric: max(kibibytes) * 1024 / 1e6} if kibibytes else {}

    def _serve(self, port, *argv):
        """Starts a server on the second host, unless it is running."""
        if port not in self._ports:
            self._ports.add(port)
            self._server.start(*argv)
            wait_until(f"{argv[0]} listens", lambda: self._server.sh(f"ss -Hltn sport = :{port}"))

    def _stream(self, seconds, options=""):
        """Returns the received rate in Gb/s, and the received gigabytes."""
        command = f"iperf3 -J -c {self._server.overlay} -t {seconds} {options}"

        def attempt():
            return json.loads(self._client.sh(command))["end"].get("sum_received")

        # The server may still be busy with the previous client.
        received = wait_until("iperf3 succeeds", attempt)
        return received["bits_per_second"] / 1e9, received["bytes"] / 1e9

    def _ping_pong(self, seconds, interval):
        """Returns the round-trip times of one-byte requests over TCP, in microseconds."""
        self._serve(ECHO_PORT, "socat", f"TCP-LISTEN:{ECHO_PORT},fork,nodelay", "EXEC:cat,nofork")
        address = self._server.overlay, ECHO_PORT
        times = []
        with self._client.call(socket.create_connection, address, TIMEOUT) as connection:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            end = time.perf_counter() + seconds
            while (start := time.perf_counter()) < end:
                connection.send(b"?")
                connection.recv(1)
                times.append((time.perf_counter() - start) * 1e6)
                if interval:
                    time.sleep(interval)
        return times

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


def _machine_cpu_seconds():
    """Excludes idle, iowait and steal time."""
    _, user, nice, system, _, _, irq, softirq, *_ = Path("/proc/stat").read_text().split()
    return _seconds([user, nice, system, irq, softirq])


def _seconds(ticks):
    return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")
