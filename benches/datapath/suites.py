"""What is measured, and the goals."""

import operator
from dataclasses import dataclass
from functools import partial
from typing import Callable, NamedTuple

from . import networks
from .engines import add_engines
from .lab import Link, add_hosts
from .load import BUSY_CONTAINERS, FLOODERS, MANY_FLOWS, Load, Metric

# The names of the rows. The report replaces `{other}` with the name of the other build.
BARE, OVERLAY, WIREGUARD_GO, NEBULA = "bare link", "Docker's overlay", "wireguard-go", "Nebula"
CLEAR, OTHER_CLEAR = "Weave Net, unencrypted", "Weave Net {other}, unencrypted"
ENCRYPTED, OTHER = "Weave Net, encrypted", "Weave Net {other}, encrypted"
WITHOUT_WEAVE = "host without Weave Net"
WITH_WEAVE, WITH_OTHER = "host with Weave Net", "host with Weave Net {other}"
SPREAD, LOSSY = "many flows", Link.LOSSY.value
RELAYED, ATTACKED = "relayed through a third host", "invalid packets"


class Goal(NamedTuple):
    """A bound for a network's result, or for its ratio to another network's or another metric's."""

    metric: Metric
    network: str
    compare: Callable
    bound: float
    reference: str | Metric | None = None


class Suite(NamedTuple):
    """Measurements that are compared with each other, and their section of the report."""

    title: str
    rounds: int
    text: str
    goals: tuple = ()
    # Whether the networks are measured at the same time, which needs spare CPU time.
    concurrent: bool = False


@dataclass(frozen=True, eq=False)
class Testbed:
    """A network on a set of hosts. Suites share testbeds, and testbeds can share `hosts`."""

    # Adds the hosts to an empty lab.
    hosts: Callable
    # A function of `networks`.
    network: Callable


class Scenario(NamedTuple):
    """A row of a suite: where it is measured, and the methods of `Load` that each round calls."""

    testbed: Testbed
    measurements: tuple


AT_LEAST, AT_MOST = operator.ge, operator.le


def _slow_card(megabits):
    return Suite(
        f"Slow link, {megabits} Mb/s",
        3,
        f"The sender's card is limited to {megabits} Mb/s, and has a FIFO of 1,000 packets. The "
        "pings run during the second half of a 12 s stream with cubic. The networks run at the "
        "same time, each on its own hosts, which is sound while the machine has CPU time to spare.",
        (
            Goal(Metric.STREAM_PING, ENCRYPTED, AT_MOST, 1, BARE),
            Goal(Metric.SLOW_TCP, ENCRYPTED, AT_LEAST, 0.9, BARE),
        ),
        concurrent=True,
    )


# In the order in which they run. Suites that share testbeds are adjacent. `bridges` precedes the
# suites that add networks to its hosts.
SUITES = {
    "applications": Suite(
        "Applications",
        5,
        "The hosts are idle, and the link passes GSO super-frames intact. TCP is one iperf3 "
        "stream, and CPU time is that of the whole machine. RTT is the median for one-byte "
        "requests over TCP, sent back to back or every 5 ms beside a stream. Redis has 50 clients. "
        "The daemons' CPU time per request is for requests every 5 ms. Idle memory is the "
        "anonymous RSS of the larger daemon before any traffic.",
        (
            Goal(Metric.TCP, ENCRYPTED, AT_LEAST, 3.5, WIREGUARD_GO),
            Goal(Metric.RTT, ENCRYPTED, AT_MOST, 1.5, OVERLAY),
            Goal(Metric.LOADED_RTT, ENCRYPTED, AT_MOST, 1 / 8, WIREGUARD_GO),
            Goal(Metric.TCP, CLEAR, AT_LEAST, 0.95, OVERLAY),
        ),
    ),
    "requests": Suite(
        "Unencrypted requests",
        25,
        "One-byte requests over TCP, sent back to back, and Redis with 50 clients. Client and "
        "server share one CPU, so the rates reflect the CPU time of a request.",
        (
            Goal(Metric.REQUESTS, CLEAR, AT_LEAST, 0.97, OVERLAY),
            Goal(Metric.REDIS, CLEAR, AT_LEAST, 0.97, OVERLAY),
        ),
    ),
    "wire": Suite(
        "Wire-like link",
        5,
        "The link carries individual packets, as a physical one does.",
        (
            Goal(Metric.TCP, ENCRYPTED, AT_LEAST, 2.5, WIREGUARD_GO),
            Goal(Metric.TCP, CLEAR, AT_LEAST, 0.95, OVERLAY),
        ),
    ),
    "slow-20": _slow_card(20),
    "slow-200": _slow_card(200),
    "bridges": Suite(
        "Docker's own bridges",
        31,
        "The same requests between two containers on a user-defined bridge of a real Docker "
        "Engine. The plugin is connected to a peer, and has a container on its network.",
        (
            Goal(Metric.REQUESTS, WITH_WEAVE, AT_LEAST, 0.99, WITHOUT_WEAVE),
            Goal(Metric.REDIS, WITH_WEAVE, AT_LEAST, 0.99, WITHOUT_WEAVE),
        ),
    ),
    "flood": Suite(
        "UDP flood",
        3,
        "On real Docker Engines, one container sends a TCP stream, and then a UDP flood from "
        f"{FLOODERS} processes. Another container on its host pings the same destination 50 times "
        "per second. The loss is that beside the flood, as the mean of all rounds.",
        (
            Goal(Metric.PING_LOSS, ENCRYPTED, AT_MOST, 0),
            Goal(Metric.FLOOD_PING, ENCRYPTED, AT_MOST, 2, Metric.STREAM_PING),
        ),
    ),
    "busy": Suite(
        "Busy host",
        5,
        f"One stream, and the RTT beside it, on real Docker Engines while {BUSY_CONTAINERS} "
        "containers run busy loops. As under systemd, each container, plugin and VPN daemon has "
        "its own cgroup, and all of them start with the same weight.",
    ),
    "tunnel": Suite(
        "The tunnel in other conditions",
        3,
        f"With {MANY_FLOWS} flows and enough cores, a host can carry 8 Gb/s divided by the busiest "
        "thread's figure. A third host sends 50,000 invalid packets per second to the tunnel's "
        "port, and for the baseline to a port that the firewall drops.",
        (Goal(Metric.INVALID_PACKETS, ATTACKED, AT_LEAST, 0.8),),
    ),
    "starts": Suite("Container start", 7, "The duration on real Docker Engines, by network."),
}


def scenarios(binary, other, peers):
    """Returns the scenarios by suite and row, except for `starts`, which is a shell script.

    `other` is another build or None, and `peers` has the peers' names.
    """
    known = {WIREGUARD_GO: networks.wireguard_go, NEBULA: networks.nebula}
    vpns = {peer: (known | {"GotaTun": networks.gotatun})[peer] for peer in peers}
    weave = partial(networks.weave, binary=binary)
    starts = {
        BARE: networks.bare,
        OVERLAY: networks.docker_overlay,
        CLEAR: partial(weave, encrypted=False),
        OTHER_CLEAR: partial(networks.weave, binary=other, encrypted=False),
        ENCRYPTED: weave,
        OTHER: partial(networks.weave, binary=other),
        **vpns,
    }

    def simulated(start, **hosts):
        return Testbed(partial(add_hosts, **hosts), start)

    plain = {name: simulated(start) for name, start in starts.items()}
    wire = {name: simulated(start, link=Link.WIRE) for name, start in starts.items()}
    slow = {name: simulated(start) for name, start in starts.items()}

    ours, theirs = (
        partial(add_engines, binary=build, password=networks.PASSWORD) for build in (binary, other)
    )
    bridges = {
        WITHOUT_WEAVE: Testbed(add_engines, partial(networks.docker_bridge, beside_weave=False)),
        WITH_WEAVE: Testbed(ours, partial(networks.docker_bridge, beside_weave=True)),
        WITH_OTHER: Testbed(theirs, partial(networks.docker_bridge, beside_weave=True)),
    }
    real = {
        BARE: Testbed(add_engines, networks.bare),
        ENCRYPTED: Testbed(ours, networks.weave_plugin),
        OTHER: Testbed(theirs, networks.weave_plugin),
        **{name: Testbed(add_engines, start) for name, start in vpns.items()},
    }

    def rows(testbeds, names, *measurements):
        available = [name for name in names if other or "{other}" not in name]
        return {name: Scenario(testbeds[name], measurements) for name in available}

    main = ENCRYPTED, OTHER, WIREGUARD_GO
    charted = BARE, ENCRYPTED, OTHER, *vpns
    stream = Load.throughput, Load.loaded_round_trips
    requests = Load.round_trips, Load.sparse_requests, Load.redis
    applications = Load.idle_memory, *stream, *requests, Load.peak_memory
    return {
        "applications": rows(plain, [BARE, OVERLAY, CLEAR, *charted], *applications),
        "requests": rows(plain, [OVERLAY, CLEAR, OTHER_CLEAR], Load.request_rates),
        "wire": rows(wire, [OVERLAY, CLEAR], Load.throughput) | rows(wire, main, *stream),
        "slow-20": rows(slow, charted, partial(Load.slow_card, megabits=20)),
        "slow-200": rows(slow, [BARE, *main], partial(Load.slow_card, megabits=200)),
        "bridges": rows(bridges, bridges, Load.request_rates),
        "flood": rows(real, [BARE, *main], Load.udp_flood),
        "busy": rows(real, charted, Load.busy_host),
        "tunnel": {
            SPREAD: Scenario(simulated(weave), (Load.many_flows,)),
            LOSSY: Scenario(simulated(weave, link=Link.LOSSY), (Load.throughput,)),
            RELAYED: Scenario(simulated(partial(weave, relayed=True), count=3), (Load.throughput,)),
            ATTACKED: Scenario(simulated(weave, count=3), (Load.invalid_packets,)),
        },
    }
