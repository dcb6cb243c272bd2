"""Renders the results as Markdown."""

import os
import platform
import re
import statistics
import time
from pathlib import Path

from .lab import REPOSITORY, sh
from .load import Metric
from .suites import AT_LEAST, SUITES

METHOD = """\
The hosts are network namespaces that share the machine's CPUs, so only figures in the same table \
are comparable. Every round measures all networks of a table, and the figures are medians of the \
rounds. `RESULTS.json` has the values of each round.

Every host has Docker's NAT rules, and traffic flows between containers. Weave Net runs its real \
daemon, and on real Docker Engines its plugin. Docker's overlay is a replica of the devices that \
Docker creates. wireguard-go and Nebula come from Debian unstable, and route a bridge's subnet on \
each host. On the bare link, containers use the host's network."""

GOALS = """\
A ratio is the median of the ratios within each round, so it can differ from the ratio of the \
figures above, especially if the spread is wide. That covers the middle half of the rounds."""

# The other benchmarks print their results, which are entered below this heading.
OTHER_BENCHMARKS = "## Other benchmarks\n"


def facts(peers, other_name):
    """Describes the circumstances of a run. `peers` has the peers' versions."""
    return {
        "date": time.strftime("%F"),
        "commit": _commit(),
        "machine": _machine(),
        "peers": peers,
        "other": other_name,
    }


def number(value):
    """Formats a value with about three significant digits."""
    if value == 0 or abs(value) >= 99.95:
        return f"{float(f'{value:.3g}'):,.0f}"
    return f"{value:#.3g}"


def markdown(measured):
    """Renders the report from the results by suite, which can come from several runs."""
    suites = [(suite, measured[name]) for name, suite in SUITES.items() if name in measured]
    runs = [results.facts for _, results in suites]
    header = {
        "Date": [run["date"] for run in runs],
        "Commit": [run["commit"] for run in runs],
        "Machine": [run["machine"] for run in runs],
        "Peers": [" ".join(peer) for run in runs for peer in run["peers"].items()],
    }
    parts = [
        "# Container networks side by side",
        "`make bench` generates this page, except for [Other benchmarks](#other-benchmarks).",
        "\n".join(f"- **{name}:** {', '.join(dict.fromkeys(of))}" for name, of in header.items()),
        METHOD,
        "![Encrypted networks on idle hosts, a slow link and a busy host](RESULTS.svg)",
    ]
    for suite, results in suites:
        parts += [f"## {suite.title}", f"{suite.text} Rounds: {results.rounds}.", _figures(results)]
        if results.failures:
            parts.append("\n".join(f"- **Failed:** {failure}" for failure in results.failures))

    rows = [
        [suite.title, *cells]
        for suite, results in suites
        for goal in suite.goals
        if (cells := _goal_cells(results, goal))
    ]
    headings = ["situation", "comparison", "measured", "spread", "goal", "result"]
    parts += ["## Goals", GOALS, _table(headings, rows, labels=2)]
    return "\n\n".join(parts) + "\n"


def other_benchmarks(page: Path) -> str:
    """Returns the part of an existing page that is not generated, to append to the new one."""
    if not page.exists():
        return ""
    _, heading, text = page.read_text().partition(OTHER_BENCHMARKS)
    return f"\n{heading}{text}" if heading else ""


def _figures(results):
    metrics = [m for m in Metric if any(results.values(row, m) for row in results.rows)]

    def cells(row):
        figures = [results.summary(row, metric) for metric in metrics]
        return [
            results.label(row),
            *("" if figure is None else number(figure) for figure in figures),
        ]

    headings = ["network", *(metric.value for metric in metrics)]
    return _table(headings, [cells(row) for row in results.rows])


def _goal_cells(results, goal):
    """Returns the cells for a goal, or None if one of its networks was not part of the run."""
    if isinstance(goal.reference, Metric):
        row, metric, divisor = goal.network, goal.reference, f"its {goal.reference.value}"
    else:
        row, metric, divisor = goal.reference or goal.network, goal.metric, goal.reference
    if goal.network not in results.rows or row not in results.rows:
        return None

    label = f"{goal.metric.value}: {goal.network}"
    values = results.values(goal.network, goal.metric)
    if divisor:
        label += f" divided by {divisor}"
        pairs = zip(values, results.values(row, metric))
        values = [
            value / reference for value, reference in pairs if value is not None and reference
        ]
    values = [value for value in values if value is not None]
    bound = f"at {'least' if goal.compare is AT_LEAST else 'most'} {goal.bound:g}"
    if not values:
        return [results.label(label), "", "", bound, "failed"]

    value = statistics.median(values) if divisor else results.summary(goal.network, goal.metric)
    spread = ""
    if len(values) > 1:
        low, _, high = statistics.quantiles(values, method="inclusive")
        spread = f"{number(low)} to {number(high)}"
    verdict = "met" if goal.compare(value, goal.bound) else "not met"
    return [results.label(label), number(value), spread, bound, verdict]


def _table(headings, rows, labels=1):
    alignment = ["---"] * labels + ["--:"] * (len(headings) - labels)
    return "\n".join(f"| {' | '.join(cells)} |" for cells in [headings, alignment, *rows])


def _commit():
    script = """git rev-parse --short HEAD 2>/dev/null || { echo unknown; exit; }
        git diff --quiet HEAD -- src crates Cargo.toml Cargo.lock || echo with uncommitted changes"""
    return sh(script, cwd=REPOSITORY).replace("\n", " ")


def _machine():
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    # New namespaces inherit the congestion control algorithm, which affects throughput.
    congestion = Path("/proc/sys/net/ipv4/tcp_congestion_control").read_text().strip()
    return (
        f"{os.cpu_count()} × {model[1] if model else platform.machine()}, "
        f"Linux {platform.release()}, TCP congestion control {congestion}"
    )
