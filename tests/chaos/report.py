"""The progress lines and the summary of a run."""

import statistics
from collections import Counter

from .cluster import WITNESS

MEMORY_TABLE_ROWS = 12
# A trend needs at least this many samples in each third of the run.
MIN_TREND_SAMPLES = 3


def round_line(result):
    """Describes one round and its lasting violations."""
    outcome = "converged"
    if result.violations:
        outcome = "FAILED"
    elif result.breakdowns:
        outcome = "INCONCLUSIVE"
    line = (
        f"round {result.number}: {result.succeeded} of {result.operations} operations succeeded, "
        f"{len(result.faults)} faults, {result.interfaces} interfaces, "
        f"{outcome} after {result.convergence:.1f} s"
    )
    return "\n".join([line, *(f"  {violation}" for violation in result.violations)])


def summary(runner):
    """Describes a whole run."""
    rounds, monitor, names = runner.rounds, runner.monitor, runner.local_names
    operations = sum(result.operations for result in rounds)
    succeeded = sum(result.succeeded for result in rounds)
    faults = Counter(kind for result in rounds for kind in result.faults)
    excuses = Counter(script for result in rounds for script in result.excuses)
    violations = [f"  round {r.number}: {violation}" for r in rounds for violation in r.violations]
    violations += [f"  at the end: {violation}" for violation in runner.final_violations]
    lines = [
        f"rounds:             {len(rounds)}",
        f"operations:         {operations} ({succeeded} succeeded)",
        f"faults:             {_tally(faults)}",
        f"excuses:            {excuses.total()}",
        *(f"  {count} times {script}" for script, count in excuses.most_common()),
        f"denied connections: {runner.intruder.attempts} attempts",
        f"outbound policy:    {runner.escaper.attempts} attempts",
        f"local names:        {names.attempts} checks, longest outage {names.longest_outage:.1f} s",
        f"convergence:        {_convergence(rounds)}",
        *_memory_table(monitor.samples),
        *_memory_trend(monitor.witness_heap.copy()),
        f"lasting violations: {len(violations)}",
        *violations,
        *(f"Docker broke:       {cause}" for cause in runner.breakdowns),
    ]
    return "\n".join(lines)


def _tally(counter):
    parts = ", ".join(f"{count} {name}" for name, count in counter.most_common())
    return f"{counter.total()} ({parts})" if counter else "0"


def _convergence(rounds):
    times = [r.convergence for r in rounds if not r.violations and not r.breakdowns]
    if not times:
        return "no round converged"
    median, maximum = statistics.median(times), max(times)
    return f"median {median:.1f} s, maximum {maximum:.1f} s (of the rounds without violations)"


def _memory_table(samples):
    """Yields evenly spaced samples, always including the first and the last."""
    if not samples:
        return
    steps = MEMORY_TABLE_ROWS - 1
    indices = sorted({round(row * (len(samples) - 1) / steps) for row in range(steps + 1)})
    yield "daemon memory:      allocated kB without flow records; * marks a restart since the row above"
    hosts = "".join(f"{f'host{number}':>9} " for number in samples[0].usage)
    yield f"  minute{hosts}  descriptors of host{WITNESS}"
    previous = samples[0]
    for sample in (samples[index] for index in indices):
        cells = "".join(_cell(usage, previous.usage[host]) for host, usage in sample.usage.items())
        witness = sample.usage[WITNESS]
        yield f"  {sample.minutes:6.1f}{cells}  {witness.descriptors if witness else '-'}"
        previous = sample


def _cell(usage, previous):
    if usage is None:
        return f"{'-':>9} "
    restarted = previous is None or previous.process != usage.process
    return f"{usage.heap_kb:9}{'*' if restarted else ' '}"


def _memory_trend(points):
    """Yields the level and the slope of the witness's memory in each third of the run.

    Memory that levels off has a slope that approaches zero; a leak keeps its slope.
    """
    if len(points) < 3 * MIN_TREND_SAMPLES:
        yield "memory trend:       the run was too short"
        return
    yield f"memory trend:       host{WITNESS}, whose daemon no fault restarts"
    for index, name in enumerate(["first", "middle", "last"]):
        minutes, memory = zip(*points[index * len(points) // 3 : (index + 1) * len(points) // 3])
        slope = statistics.linear_regression(minutes, memory).slope
        yield f"  {name:>6} third: median {statistics.median(memory):.0f} kB, {slope:+.0f} kB/min"
