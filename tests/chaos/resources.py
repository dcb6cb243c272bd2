"""The daemons' memory and file descriptors over time."""

import json
import re
import time
from typing import NamedTuple

from .cluster import WITNESS
from .invariants import AVAILABILITY, Violation
from .lab import parallel

INVARIANTS = ("bounded_descriptors", "bounded_heap", "bounded_memory")
FILE_DESCRIPTORS, HEAP, MEMORY = INVARIANTS
# How much more the witness may have allocated than at its first sample, when it had few containers.
# The summary's trend shows slower leaks.
MAX_HEAP_GROWTH_KB = 2048
# The daemon keeps a record of each flow for a day, and of each of the policy's counters for an hour
# (crates/policy/src/flows.rs). With thousands of them, both were measured at this size.
KB_PER_FLOW_RECORD = 0.73
COUNTER_SETS = ("inbound", "outbound", "denied", "audited")
# How much the whole process may grow, which catches fragmentation. glibc's caches (tcache) hold up
# to 240 kB for each of some forty threads, and freed memory that it had kept was measured at 4 MB.
MAX_MEMORY_GROWTH_KB = 12288
MAX_DESCRIPTOR_GROWTH = 40
# The daemon holds these for each container whose queries it intercepts: the namespace, and a UDP, a
# TCP and a raw socket (crates/dns/src/intercept/redirect.rs).
DESCRIPTORS_PER_CONTAINER = 4
# And these for each gateway: the namespace, an nftables socket, an rtnetlink socket with the four
# descriptors of its runtime (crates/linux/src/netlink.rs), and the tap of the transit segment.
DESCRIPTORS_PER_GATEWAY = 8
# Seconds between two samples of the memory trend.
TREND_INTERVAL = 10


class Usage(NamedTuple):
    """The resources of one daemon."""

    # The pid and the start time; a pid alone repeats after a reboot.
    process: tuple
    # RssAnon. Unlike VmRSS, it does not depend on which pages of the binary the kernel has cached.
    memory_kb: int
    # What the daemon has allocated and not freed, by its own count, without the flow records.
    heap_kb: int
    # Without the share of the running containers and the gateways, whose numbers vary.
    descriptors: int


class Sample(NamedTuple):
    """The usage of all daemons at one time, by host number; None for a daemon that is down."""

    minutes: float
    usage: dict


class ResourceMonitor:
    """Samples all daemons. Only the witness is never restarted, so only its growth is judged."""

    def __init__(self, lab, max_memory_growth_kb=MAX_MEMORY_GROWTH_KB):
        self._lab = lab
        self._max_memory_growth_kb = max_memory_growth_kb
        self._start = time.monotonic()
        # One sample for each round.
        self.samples = []
        # (minutes, kB), from `record_trend`.
        self.witness_heap = []

    def record_trend(self):
        """Samples the witness until the lab shuts down. Rounds are too rare to show a trend."""
        while not self._lab.closing.wait(TREND_INTERVAL):
            if usage := _read_usage(self._lab.host(WITNESS)):
                self.witness_heap.append((self._minutes(), usage.heap_kb))

    def check(self):
        """Takes a sample and returns the violations. None of them gets time to go away."""
        usage = dict(enumerate(parallel(_read_usage, self._lab.hosts), start=1))
        self.samples.append(Sample(self._minutes(), usage))
        return set(self._check_witness())

    def _minutes(self):
        return (time.monotonic() - self._start) / 60

    def _check_witness(self):
        subject = str(self._lab.host(WITNESS))
        history = [sample.usage[WITNESS] for sample in self.samples]
        last = history[-1]
        if last is None:
            yield Violation(AVAILABILITY, subject, "cannot read the daemon's resource usage")
            return

        first = next(usage for usage in history if usage and usage.process == last.process)
        if last.heap_kb > first.heap_kb + MAX_HEAP_GROWTH_KB:
            detail = f"grew from {first.heap_kb} to {last.heap_kb} kB"
            yield Violation(HEAP, subject, detail, limit=0)
        if last.memory_kb > first.memory_kb + self._max_memory_growth_kb:
            detail = f"grew from {first.memory_kb} to {last.memory_kb} kB"
            yield Violation(MEMORY, subject, detail, limit=0)
        if last.descriptors > first.descriptors + MAX_DESCRIPTOR_GROWTH:
            detail = f"grew from {first.descriptors} to {last.descriptors}"
            yield Violation(FILE_DESCRIPTORS, subject, detail, limit=0)


def _read_usage(host):
    pid = host.daemon_pid()
    try:
        process = host.root / f"proc/{pid}"
        # The start time is field 22, and the name in field 2 ends with a parenthesis (proc(5)).
        start_time = (process / "stat").read_text().rpartition(")")[2].split()[19]
        memory = re.search(r"RssAnon:\s+(\d+)", (process / "status").read_text())
        descriptors = len(list((process / "fd").iterdir()))
        descriptors -= DESCRIPTORS_PER_CONTAINER * len(host.docker("/containers/json"))
        descriptors -= DESCRIPTORS_PER_GATEWAY * len(list(host.root.glob("run/netns/weave-gw*")))
        heap_kb = _read_heap_kb(host)
    except OSError:
        return None
    return Usage((pid, start_time), int(memory[1]), heap_kb, descriptors) if memory else None


def _read_heap_kb(host):
    heap_kb = json.loads(host.status("/report?only=plugin"))["heap_bytes"] / 1024
    records = len(json.loads(host.status("/report?only=flows"))["flows"])

    # The table exists only while a network has a policy.
    table = host.run("ip netns exec weave nft -j list table bridge weave-policy")
    for entry in json.loads(table.output)["nftables"] if table.ok else []:
        if "set" in entry and entry["set"]["name"].startswith(COUNTER_SETS):
            records += len(entry["set"].get("elem", []))
    return round(heap_kb - records * KB_PER_FLOW_RECORD)
