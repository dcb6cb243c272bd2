"""Sets up testbeds when they are first needed, and runs the rounds of a suite on them."""

import shlex
import sys
import tempfile
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor

from .lab import REPOSITORY, BenchError, Lab, sh
from .load import Load, Metric

# Seconds for the daemons to finish probing their paths.
SETTLE_TIME = 4
# A row is given up after this many failures, because each can cost a timeout.
MAX_FAILURES = 2
STARTS_TIMEOUT = 600
_START = time.monotonic()


def log(text):
    print(f"{time.monotonic() - _START:4.0f} s  {text}", file=sys.stderr)


def record_failure(results, what, error):
    """Notes a failure in the results. Of whatever kind, it must not end the other measurements."""
    cause = str(error) if isinstance(error, BenchError) else repr(error)
    log(f"FAILED: {results.label(what)}: {cause}")
    results.failures.append(f"{results.label(what)}: {' '.join(cause.split())[:300]}")


class Runner:
    """Owns the labs. `keep_only([])` removes them all."""

    def __init__(self):
        # By `Testbed.hosts`.
        self._labs = {}
        # By testbed, its load or the exception that prevented it.
        self._loads = {}

    def measure(self, scenarios, results, concurrent):
        """Runs the rounds of a suite. `scenarios` are by row."""
        self._set_up([scenario.testbed for scenario in scenarios.values()])
        loads, failures = {}, Counter()
        for row, scenario in scenarios.items():
            results.rows[row] = {}
            load = self._loads[scenario.testbed]
            if isinstance(load, Exception):
                record_failure(results, f"{row}, set-up", load)
            else:
                loads[row] = load

        def measure_row(row, index):
            for measurement in scenarios[row].measurements:
                if failures[row] >= MAX_FAILURES:
                    return
                try:
                    results.add(row, index, measurement(loads[row]))
                except Exception as error:
                    failures[row] += 1
                    record_failure(results, f"{row}, round {index + 1}", error)

        log(f"measuring {len(loads)} networks in {results.rounds} rounds")
        for index in range(results.rounds):
            # Alternating the direction cancels out a drift in the machine's speed.
            rows = list(loads)[:: -1 if index % 2 else 1]
            if concurrent:
                _in_parallel(lambda row: measure_row(row, index), rows)
            else:
                for row in rows:
                    measure_row(row, index)

    def keep_only(self, testbeds):
        """Removes the labs that none of these testbeds needs."""
        unused = self._labs.keys() - {testbed.hosts for testbed in testbeds}
        _in_parallel(_close, [self._labs.pop(hosts) for hosts in unused])

    def _set_up(self, testbeds):
        missing = defaultdict(list)
        for testbed in testbeds:
            if testbed not in self._loads:
                missing[testbed.hosts].append(testbed)
        if missing:
            _in_parallel(lambda hosts: self._set_up_lab(hosts, missing[hosts]), missing)
            time.sleep(SETTLE_TIME)

    def _set_up_lab(self, hosts, testbeds):
        if hosts not in self._labs:
            self._labs[hosts] = Lab()
            try:
                hosts(self._labs[hosts])
            except Exception as error:
                self._loads |= dict.fromkeys(testbeds, error)
                _close(self._labs.pop(hosts))
                return

        lab = self._labs[hosts]
        for testbed in testbeds:
            try:
                self._loads[testbed] = Load(lab, testbed.network(lab))
            except Exception as error:
                self._loads[testbed] = error


def measure_starts(binary, results):
    """Measures `docker run --rm`. The script interleaves the networks, and prints medians."""
    with tempfile.TemporaryDirectory() as bundle:
        script = f"""install -D {shlex.quote(str(binary))} {bundle}/rootfs/weave
            cp config.json {bundle}
            BUNDLE={bundle} RUNS={results.rounds} exec benches/datapath/starts.sh"""
        try:
            output = sh(script, timeout=STARTS_TIMEOUT, cwd=REPOSITORY)
        except BenchError as error:
            record_failure(results, "all networks", error)
            return
    for line in output.splitlines():
        network, milliseconds = line.split("\t")
        results.rows[network] = {Metric.START.name: [float(milliseconds)]}


def _close(lab):
    try:
        lab.close()
    except (BenchError, OSError) as error:
        log(f"failed to remove the lab {lab.name}: {error}")


def _in_parallel(function, items):
    with ThreadPoolExecutor(max(len(items), 1)) as threads:
        list(threads.map(function, items))
