"""What is measured, and the goals."""

import operator
from dataclasses import dataclass
from functools import partial
from typing import Callable, NamedTuple

from . import networks
from .lab import Link
from .load import Load, Metric

OVERLAY, CLEAR, ENCRYPTED = "Docker's overlay", "Weave Net, unencrypted", "Weave Net, encrypted"
WIREGUARD_GO = "wireguard-go"
WORKERS = 4
# The variants of a network: its link, or how it is set up.
PLAIN, WIRE, LOSSY = (link.value for link in Link)
RELAYED, FLOODED, SPREAD = "relayed through a third host", "flooded", f"{WORKERS} workers"
APPLICATIONS = (Load.throughput, Load.round_trips, Load.redis, Load.peak_memory)


@dataclass(frozen=True)
class Scenario:
    """A network in its own lab, and the measurements of each round."""

    network: str
    variant: str
    # A function of `networks`.
    start: Callable
    measurements: tuple
    link: Link = Link.PLAIN
    hosts: int = 2


class Goal(NamedTuple):
    """A bound for the result of a network, or for its ratio or difference to that of another."""

    metric: Metric
    variant: str
    network: str
    compare: Callable
    bound: float
    reference: str | None = None
    combine: Callable = operator.truediv


def scenarios(binary, other, other_name, peers):
    """Lists the scenarios. `other` is another build or None, and `peers` has the peers' names."""
    weave = partial(networks.weave, binary=binary)
    builds = {ENCRYPTED: weave}
    if other:
        builds[other_name] = partial(networks.weave, binary=other)
    starts = {
        WIREGUARD_GO: networks.wireguard_go,
        "Nebula": networks.nebula,
        "GotaTun": networks.gotatun,
    }
    overlays = {
        OVERLAY: networks.docker_overlay,
        CLEAR: partial(weave, encrypted=False),
        **builds,
        **{peer: starts[peer] for peer in peers},
    }
    throughput = (Load.throughput,)
    return [
        Scenario("bare link", PLAIN, networks.bare, APPLICATIONS),
        *(Scenario(name, PLAIN, start, APPLICATIONS) for name, start in overlays.items()),
        *(Scenario(name, WIRE, start, throughput, Link.WIRE) for name, start in overlays.items()),
        *(
            Scenario(name, SPREAD, partial(start, workers=WORKERS), (Load.many_flows,))
            for name, start in builds.items()
        ),
        Scenario(ENCRYPTED, LOSSY, weave, throughput, Link.LOSSY),
        Scenario(ENCRYPTED, RELAYED, partial(weave, relayed=True), throughput, hosts=3),
        Scenario(ENCRYPTED, FLOODED, weave, (Load.flood,), hosts=3),
    ]


def goals(other):
    """Lists the goals. Those relative to the build `other` were set against commit a0709bd."""
    at_least, at_most = operator.ge, operator.le
    return [
        Goal(Metric.TCP, PLAIN, ENCRYPTED, at_least, 3, WIREGUARD_GO),
        Goal(Metric.BUSY_RTT, PLAIN, ENCRYPTED, at_most, 1 / 8, WIREGUARD_GO),
        Goal(Metric.BUSY_RTT, PLAIN, ENCRYPTED, at_most, 1 / 4, other),
        Goal(Metric.REDIS, PLAIN, ENCRYPTED, at_least, 1.25, other),
        Goal(Metric.BUSIEST_THREAD, SPREAD, ENCRYPTED, at_most, 0.35, other),
        Goal(Metric.IDLE_MEMORY, PLAIN, ENCRYPTED, at_most, 2, other, operator.sub),
        Goal(Metric.FLOODED, FLOODED, ENCRYPTED, at_least, 0.8),
        Goal(Metric.TCP, PLAIN, CLEAR, at_least, 0.95, OVERLAY),
        Goal(Metric.TCP, WIRE, CLEAR, at_least, 0.95, OVERLAY),
        Goal(Metric.REDIS, PLAIN, CLEAR, at_least, 0.95, OVERLAY),
    ]
