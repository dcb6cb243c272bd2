"""Runs random operations and random faults on four Docker Engines, and checks invariants.

Needs root. LAB names the lab (default: chaos), and BUNDLE the plugin bundle (default: plugin/).
Exit code 0: no lasting violation; 1: lasting violations; 2: the test failed or was interrupted;
3: inconclusive, because Docker itself broke.
"""

import argparse
import math
import os
import signal
import sys
import time
import traceback
from pathlib import Path

from . import excuses, plan, report, selfcheck
from .cluster import Cluster
from .lab import REPOSITORY, Lab, LabError
from .runner import Runner

PASSED, VIOLATED, HARNESS_FAILED, INCONCLUSIVE = range(4)


def parse_arguments():
    parser = argparse.ArgumentParser(prog="python3 -m tests.chaos", description=__doc__)
    add = parser.add_argument
    add(
        "--seed",
        type=int,
        default=1,
        help="determines operations and faults; an odd seed also selects a password on standalone "
        "hosts, or three managers in a swarm (default: %(default)s)",
    )
    add("--minutes", type=float, default=15, help="start no round later (default: %(default)s)")
    add("--faults", type=int, default=math.inf, help="start no round after this many faults")
    add("--mode", choices=["standalone", "swarm"], default="standalone")
    add(
        "--engine",
        default=os.environ.get("ENGINE") or "28",
        help="28, 26, 20.10, native or a directory (default: ENGINE, or 28)",
    )
    add("--replay", type=Path, metavar="PLAN", help="run a plan.jsonl; give its seed and mode too")
    add("--self-check", action="store_true", help="prove that every invariant can fail")
    return parser.parse_args()


def run_rounds(lab, arguments):
    """Runs the test and prints its summary. Returns the exit code."""
    cluster = Cluster(swarm=arguments.mode == "swarm", hardened=arguments.seed % 2 == 1)
    title = f"seed {arguments.seed}, {cluster}, engine {arguments.engine}"
    print(title)
    if arguments.replay:
        rounds, minutes = plan.load(arguments.replay), math.inf
    else:
        rounds, minutes = plan.generate(arguments.seed, cluster), arguments.minutes

    runner = Runner(lab, cluster)
    start = time.monotonic()
    code = PASSED
    try:
        cluster.set_up(lab)
        lab.background(runner.monitor.record_trend)
        runner.intruder.start()
        runner.local_names.start()
        start = time.monotonic()
        for steps in rounds:
            print(report.round_line(runner.run_round(steps)))
            faults = sum(len(result.faults) for result in runner.rounds)
            is_done = faults >= arguments.faults or time.monotonic() - start >= minutes * 60
            if is_done or not runner.can_continue:
                break
    except (Exception, KeyboardInterrupt) as error:
        # A crash of the daemon may be the cause, so the run still has to be judged.
        print_failure(error)
        code = HARNESS_FAILED
    runner.finish()

    heading = f"==== {title}, {(time.monotonic() - start) / 60:.1f} minutes"
    summary = f"{heading}\n{report.summary(runner)}\n"
    (lab.logs / "summary.txt").write_text(summary)
    print(f"\n{summary}", end="")

    if runner.has_failed:
        return VIOLATED
    return INCONCLUSIVE if runner.breakdowns else code


def print_failure(error):
    """Says why the test itself has failed."""
    if isinstance(error, KeyboardInterrupt):
        print("chaos: interrupted", file=sys.stderr)
    elif isinstance(error, LabError):
        print(f"chaos: {error}", file=sys.stderr)
    else:
        traceback.print_exception(error)


def main():
    arguments = parse_arguments()
    sys.stdout.reconfigure(line_buffering=True)
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    bundle = Path(os.environ.get("BUNDLE") or REPOSITORY / "plugin").resolve()
    try:
        excuses.require_findings()
        if os.geteuid() != 0:
            raise LabError("the lab needs root")
        if not (bundle / "rootfs/weave").is_file():
            raise LabError(f"no bundle in {bundle}: run `make plugin`, or set BUNDLE")
        with Lab(os.environ.get("LAB") or "chaos", arguments.engine, bundle) as lab:
            print(f"logs: {lab.logs}")
            if arguments.self_check:
                return PASSED if selfcheck.run(lab) else VIOLATED
            return run_rounds(lab, arguments)
    except (Exception, KeyboardInterrupt) as error:
        # Python's own exit code would be 1, which stands for a lasting violation.
        print_failure(error)
        return HARNESS_FAILED


if __name__ == "__main__":
    sys.exit(main())
