"""Compares container networks between two simulated hosts, and writes benches/RESULTS.md.

Needs root. Every round measures all networks in sequence, so that background load affects them
equally. Finally, the start time of containers is measured on real Docker Engines.
"""

import argparse
import contextlib
import os
import signal
import sys
import time
from pathlib import Path

from . import chart, networks, report, scenarios
from .lab import BenchError, Lab, sh
from .load import Load
from .networks import REPOSITORY

# Seconds for the daemons to finish probing their paths.
SETTLE_TIME = 5


def parse_arguments():
    parser = argparse.ArgumentParser(prog="python3 -m benches.datapath", description=__doc__)
    add = parser.add_argument
    add("binary", type=Path, help="the build to measure")
    add("--other", type=Path, metavar="BINARY", help="another build to compare with")
    add("--other-name", default="other build", metavar="NAME", help="such as its commit")
    add("--rounds", type=int, default=3, help="default: %(default)s")
    add("--seconds", type=int, default=2, help="of each measurement (default: %(default)s)")
    add("--starts", type=int, default=10, help="containers per network (default: %(default)s)")
    add("--only", default="", metavar="TEXT", help="only networks with this name; writes no files")
    return parser.parse_args()


def measure(selected, rounds, seconds):
    results = report.Results()
    with contextlib.ExitStack() as labs:
        loads = {}
        for scenario in selected:
            lab = labs.enter_context(Lab())
            lab.add_hosts(scenario.hosts, scenario.link)
            loads[scenario] = Load(lab, scenario.start(lab), seconds)
        time.sleep(SETTLE_TIME)
        for scenario, load in loads.items():
            if scenario.variant == scenarios.PLAIN:
                results.add(scenario, load.idle_memory())
        for number in range(1, rounds + 1):
            for scenario, load in loads.items():
                print(f"round {number}: {scenario.network} ({scenario.variant})", file=sys.stderr)
                for measurement in scenario.measurements:
                    results.add(scenario, measurement(load))
    return results


def measure_start_times(starts):
    """Returns the duration of `docker run --rm` in milliseconds, by network."""
    print("starting containers", file=sys.stderr)
    output = sh(f"RUNS={starts} tests/lab/measure/attach_figures.sh", cwd=REPOSITORY)
    rows = (line.split("\t") for line in output.splitlines())
    return {network: float(milliseconds) for network, milliseconds in rows}


def run(arguments):
    if os.geteuid() != 0:
        raise BenchError("creating network namespaces needs root")
    peers = networks.fetch_peers()
    other = arguments.other and arguments.other.resolve()
    other_name = f"Weave Net {arguments.other_name}, encrypted"
    everything = scenarios.scenarios(arguments.binary.resolve(), other, other_name, peers)
    selected = [scenario for scenario in everything if arguments.only in scenario.network]
    results = measure(selected, arguments.rounds, arguments.seconds)

    def publish(start_times):
        method = f"medians of {arguments.rounds} × {arguments.seconds} s, interleaved"
        text = report.markdown(results, scenarios.goals(other_name), start_times, peers, method)
        if not arguments.only:
            (REPOSITORY / "benches/RESULTS.md").write_text(text)
            (REPOSITORY / "benches/RESULTS.svg").write_text(chart.svg(results, peers))
        return text

    # Publishing twice keeps these results if the Docker lab fails.
    text = publish({})
    if arguments.starts and not arguments.only:
        text = publish(measure_start_times(arguments.starts))
    print(text)


def main():
    arguments = parse_arguments()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        run(arguments)
    except BenchError as error:
        sys.exit(f"bench: {error}")
    except KeyboardInterrupt:
        sys.exit("bench: interrupted")


if __name__ == "__main__":
    main()
