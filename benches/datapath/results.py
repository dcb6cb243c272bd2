"""The raw results of a suite, and the file that stores those of all suites."""

import json
import re
import statistics
from dataclasses import asdict, dataclass, field

from .load import Metric


@dataclass
class Results:
    """The measurements of all rounds of one suite."""

    # The circumstances: date, commit, machine, versions of the peers and name of the other build.
    facts: dict
    rounds: int
    # By row and metric name, a value for each round. It is None if the measurement failed.
    rows: dict = field(default_factory=dict)
    failures: list = field(default_factory=list)

    def add(self, row, round_index, values):
        for metric, value in values.items():
            metrics = self.rows.setdefault(row, {})
            metrics.setdefault(metric.name, [None] * self.rounds)[round_index] = round(value, 4)

    def label(self, row):
        return row.replace("{other}", self.facts["other"])

    def values(self, row, metric):
        return self.rows.get(row, {}).get(metric.name, [])

    def summary(self, row, metric):
        """Returns the median of all rounds, or None. A median would hide loss, which has a mean."""
        values = [value for value in self.values(row, metric) if value is not None]
        if not values:
            return None
        return statistics.mean(values) if metric == Metric.PING_LOSS else statistics.median(values)


def read(path):
    """Returns the saved results by suite."""
    if not path.exists():
        return {}
    return {suite: Results(**fields) for suite, fields in json.loads(path.read_text()).items()}


def write(path, suites):
    text = json.dumps({name: asdict(results) for name, results in suites.items()}, indent=1)
    # One line for each list of values.
    path.write_text(re.sub(r"\n +(?=[-\d\]]|null)", "", text) + "\n")
