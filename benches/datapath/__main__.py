"""Compares container networks between two simulated hosts, and writes benches/RESULTS.md.

Needs root and an idle machine. The raw results are saved in RESULTS.json after each suite. A suite
replaces its own earlier results and keeps those of the others, so you can repeat part of a run.
"""

import argparse
import os
import signal
import sys
from pathlib import Path

from . import chart, networks, report, results, runner, suites
from .lab import REPOSITORY, BenchError
from .suites import SUITES


def parse_arguments():
    parser = argparse.ArgumentParser(prog="python3 -m benches.datapath", description=__doc__)
    add = parser.add_argument
    add("binary", type=Path, nargs="?", help="the build to measure; omit it to only render")
    add("--other", type=Path, metavar="BINARY", help="another build to compare with")
    add("--other-name", default="other build", metavar="NAME", help="such as its commit")
    add("--suite", action="append", choices=SUITES, help="run only this suite; repeatable")
    add(
        "--network",
        action="append",
        metavar="TEXT",
        help="measure only rows whose name contains this; repeatable; needs --output",
    )
    add("--rounds", type=int, help="of every suite, instead of its own number")
    add("--output", type=Path, metavar="DIR", help="for RESULTS.* (default: benches)")

    arguments = parser.parse_args()
    if arguments.network and not arguments.output:
        parser.error("--network would replace complete results with partial ones: add --output")
    if arguments.rounds is not None and arguments.rounds < 1:
        parser.error("--rounds must be at least 1")
    for binary in filter(None, [arguments.binary, arguments.other]):
        if not binary.is_file() or not os.access(binary, os.X_OK):
            parser.error(f"{binary} is not an executable file")
    return arguments


def plan(arguments, peers):
    """Returns the selected scenarios by suite and row."""
    other = arguments.other and arguments.other.resolve()
    everything = suites.scenarios(arguments.binary.resolve(), other, peers)

    def is_selected(row):
        label = row.replace("{other}", arguments.other_name)
        return not arguments.network or any(text in label for text in arguments.network)

    selected = {}
    for name in SUITES:
        rows = {row: each for row, each in everything.get(name, {}).items() if is_selected(row)}
        if name in (arguments.suite or SUITES) and (rows or not arguments.network):
            selected[name] = rows
    if not selected:
        raise BenchError("--network matches no row of the selected suites")
    return selected


def measure(arguments, publish):
    """Runs the suites, and calls `publish` with the name and the results of each."""
    if os.geteuid() != 0:
        raise BenchError("creating network namespaces needs root")
    peers = networks.fetch_peers()
    facts = report.facts(peers, arguments.other_name)
    remaining = plan(arguments, peers)

    labs = runner.Runner()
    try:
        for name in list(remaining):
            suite, scenarios = SUITES[name], remaining.pop(name)
            runner.log(f"suite {name}")
            measured = results.Results(facts, arguments.rounds or suite.rounds)
            if name == "starts":
                runner.measure_starts(arguments.binary.resolve(), measured)
            else:
                labs.measure(scenarios, measured, suite.concurrent)
            publish(name, measured)
            labs.keep_only([each.testbed for rows in remaining.values() for each in rows.values()])
    finally:
        labs.keep_only([])
    runner.log("finished")


def run(arguments):
    directory = arguments.output or REPOSITORY / "benches"
    directory.mkdir(parents=True, exist_ok=True)
    raw = directory / "RESULTS.json"
    saved, failed = results.read(raw), []

    def render():
        page = directory / "RESULTS.md"
        page.write_text(report.markdown(saved) + report.other_benchmarks(page))
        (directory / "RESULTS.svg").write_text(chart.svg(saved))

    def publish(name, measured):
        saved[name] = measured
        results.write(raw, saved)
        render()
        if measured.failures:
            failed.append(name)

    if arguments.binary:
        measure(arguments, publish)
    elif saved:
        render()
    else:
        raise BenchError(f"{raw} has no results to render: name a binary to measure")

    print(report.markdown(saved))
    if failed:
        raise BenchError(f"some measurements failed: repeat --suite {' --suite '.join(failed)}")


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
