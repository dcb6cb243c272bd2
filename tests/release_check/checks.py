"""The checks that the gate leaves out."""

import os
import re
from dataclasses import dataclass, field

from ..chaos.lab import REPOSITORY

ENGINES = ["20.10", "26", "28"]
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
FUZZ_SECONDS = 300
# The last commit that added a feature to 3.0.0. After the release, this is the previous version.
UPGRADE_FROM = "23dee375"
BENCHMARKS = ["datapath", "recovery", "names", "policy", "publish", "egress"]


@dataclass(frozen=True)
class Check:
    """A shell command that passes if it exits with 0."""

    name: str
    description: str
    command: str
    # The lines of its output that sum up the result. Group 1 is quoted.
    summary: str = ""
    environment: dict = field(default_factory=dict)
    # The variable without which it cannot run. A release does not depend on such a check.
    needs: str = ""

    def summarise(self, output):
        return "; ".join(re.findall(self.summary, output, re.M)) if self.summary else ""


def all_checks():
    """Returns the checks, with those first that find the most in the least time."""
    return [*_lab(), *_chaos(), _upgrade(), *_machines(), *_fuzz(), *_others()]


def _lab():
    totals = r"^(\d+ passed, \d+ failed)$"
    for engine in ENGINES:
        description = f"Every lab case on Engine {engine}"
        yield Check(f"lab-{engine}", description, "make lab-test", totals, {"ENGINE": engine})

    # Debian does not package Engine 29.
    engine = {"ENGINE": os.environ.get("ENGINE_29", "")}
    description = "The core lab cases on Engine 29"
    command = '"$ENGINE/dockerd" --version && make lab-test CASES=core'
    summary = r"^(Docker version [\d.]+|\d+ passed, \d+ failed$)"
    yield Check("lab-29", description, command, summary, engine, "ENGINE_29")


def _chaos():
    for mode in ["standalone", "swarm"]:
        for seed, engine, faults in CHAOS_RUNS:
            yield Check(
                f"chaos-{mode}-{seed}",
                f"Random faults: {mode}, seed {seed}, Engine {engine}",
                f"python3 -m tests.chaos --mode {mode} --seed {seed} --engine {engine} "
                f"--faults {faults} --minutes inf",
                r"^(faults: +\d+|interventions: +\d+|lasting violations: \d+)",
            )
    yield Check("chaos-self-check", "Every invariant of that test can fail", "make chaos-self-check")


def _upgrade():
    description = f"A rolling upgrade from {UPGRADE_FROM} under traffic"
    command = f"make upgrade-test FROM={UPGRADE_FROM}"
    return Check("upgrade", description, command, r"^(\d+ requests, and none failed)")


def _machines():
    description = "The kernel-facing tests on Debian's kernels"
    yield Check("kernels", description, "make kernel-test", r"^==== (Linux \S+)")
    description = "Stock Debian machines, amd64 and arm64, with the routing mesh"
    yield Check("machines", description, "rm -rf target/vm/bundles && make vm-test")


def _fuzz():
    for path in sorted((REPOSITORY / "fuzz/fuzz_targets").glob("*.rs")):
        yield Check(
            f"fuzz-{path.stem}",
            f"Fuzzing `{path.stem}` for {FUZZ_SECONDS} s, with at most 1 s per input",
            f"make fuzz FUZZ_TARGETS={path.stem} FUZZ_SECONDS={FUZZ_SECONDS}",
            r"^Done (\d+ runs)",
        )


def _others():
    yield Check("page", "The status page in Chromium", "make page-test")
    for name in BENCHMARKS:
        yield Check(f"bench-{name}", f"The benchmark `{name}`", f"make bench NAME={name}")
