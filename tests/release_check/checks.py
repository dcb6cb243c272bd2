"""The checks that the gate leaves out, and how to read their output."""

import os
import re
from collections.abc import Callable
from dataclasses import dataclass, field

from ..chaos.lab import REPOSITORY

ENGINES = ["28", "26", "20.10"]
# The seed, Engine and number of faults of each mode's runs, which make 2,000 faults in all. Each
# Engine gets an even seed and an odd one, which selects a password or three managers. The long run
# shows slow leaks.
CHAOS_RUNS = [
    (1, "28", 250),
    (2, "28", 125),
    (3, "26", 125),
    (4, "20.10", 125),
    (5, "20.10", 125),
    (6, "26", 125),
    (7, "28", 125),
]
FUZZ_SECONDS = 120
# The last commit that added a feature to 3.0.0. After the release, this is the previous version.
UPGRADE_FROM = "23dee375"
BENCHMARKS = ["datapath", "recovery", "names", "policy", "publish", "egress"]


@dataclass(frozen=True)
class Check:
    """A shell command that passes if it exits with 0."""

    name: str
    # Its row on the page, which several checks can share. A benchmark has none.
    row: str | None
    command: str
    # Extracts the figures from the command's output.
    read: Callable[[str], dict] = lambda output: {}
    environment: dict = field(default_factory=dict)
    # The variable without which it cannot run. A release does not depend on such a check.
    needs: str = ""


def all_checks():
    """Returns the checks, with those first that find the most in the least time."""
    return [*_lab(), *_chaos(), _upgrade(), *_machines(), *_fuzz(), _page(), *_benchmarks()]


def _quoting(pattern):
    """Returns a reader that quotes group 1 of every match."""
    return lambda output: {"summary": "; ".join(re.findall(pattern, output, re.M))}


def _lab():
    totals = _quoting(r"^(\d+ passed, \d+ failed)$")
    for engine in ENGINES:
        row = f"Every lab case on Engine {engine}"
        yield Check(f"lab-{engine}", row, "make lab-test", totals, {"ENGINE": engine})

    # Debian does not package Engine 29.
    engine = {"ENGINE": os.environ.get("ENGINE_29", "")}
    command = '"$ENGINE/dockerd" --version && make lab-test CASES=core'
    summary = _quoting(r"^(Docker version [\d.]+|\d+ passed, \d+ failed$)")
    yield Check("lab-29", "The core lab cases on Engine 29", command, summary, engine, "ENGINE_29")


def _chaos():
    for mode, hosts in [("standalone", "on standalone hosts"), ("swarm", "in a swarm")]:
        for seed, engine, faults in CHAOS_RUNS:
            yield Check(
                f"chaos-{mode}-{seed}",
                f"Random faults {hosts}, on three Engines",
                f"python3 -m tests.chaos --mode {mode} --seed {seed} --engine {engine} "
                f"--faults {faults} --minutes inf",
                _read_chaos,
            )

    row = "Every invariant of that test can fail"
    yield Check("chaos-self-check", row, "make chaos-self-check", _quoting(r"^(\d+ of \d+) invar"))


def _read_chaos(output):
    pattern = r"^faults: +(\d+).*longest outage ([\d.]+) s.*^lasting violations: (\d+)"
    if not (summary := re.search(pattern, output, re.M | re.S)):
        return {}

    interventions = re.findall(r"^  (\d+) times (.+)", output, re.M)
    return {
        "faults": int(summary[1]),
        "violations": int(summary[3]),
        "name_outage_seconds": float(summary[2]),
        "interventions": {kind: int(count) for count, kind in interventions},
    }


def _upgrade():
    row = f"A rolling upgrade from {UPGRADE_FROM} under traffic"
    command = f"make upgrade-test FROM={UPGRADE_FROM}"
    return Check("upgrade", row, command, _quoting(r"^(\d+ requests, and none failed)"))


def _machines():
    row = "The kernel-facing tests on Debian's kernels"
    yield Check("kernels", row, "make kernel-test", _quoting(r"^==== (Linux \d+\.\d+)"))
    row = "Stock Debian machines, amd64 and arm64, with the routing mesh"
    yield Check("machines", row, "rm -rf target/vm/bundles && make vm-test")


def _fuzz():
    for path in sorted((REPOSITORY / "fuzz/fuzz_targets").glob("*.rs")):
        yield Check(
            f"fuzz-{path.stem}",
            f"Fuzzing each parser for {FUZZ_SECONDS} s",
            f"make fuzz FUZZ_TARGETS={path.stem} FUZZ_SECONDS={FUZZ_SECONDS}",
            _read_fuzzer,
        )


def _read_fuzzer(output):
    """Reads libFuzzer's progress lines, which have the inputs and the covered edges so far."""
    lines = re.findall(r"^#(\d+)\s+\w+ +cov: (\d+)", output, re.M)
    progress = [(int(inputs), int(edges)) for inputs, edges in lines]
    if not progress:
        return {}

    inputs, edges = progress[-1]
    halfway = [covered for so_far, covered in progress if so_far <= inputs // 2]
    return {"inputs": inputs, "edges": edges, "edges_halfway": max(halfway, default=0)}


def _page():
    return Check("page", "The status page in Chromium", "make page-test")


def _benchmarks():
    for name in BENCHMARKS:
        yield Check(f"bench-{name}", None, f"make bench NAME={name}", _read_goals)


def _read_goals(output):
    """Reads the datapath's table of goals, and the lines of the other benchmarks that have one."""
    row = r"^\| (.+) \| (.+) \| (\S*) \| [^|]* \| (at .+) \| (?:not met|failed) \|$"
    missed = []
    for situation, what, value, goal in re.findall(row, output, re.M):
        missed.append(f"{situation}, {what}: {value or 'no result'}, not {goal}")
    missed += [" ".join(line.split()) for line in re.findall(r"^(.+): NOT MET$", output, re.M)]

    met = re.findall(r"\| met \|$|at most \d+: ok$", output, re.M)
    return {"goals": len(met) + len(missed), "missed": missed}
