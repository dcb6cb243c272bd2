"""The schedule of a run. It depends on the seed alone, and can be saved and replayed."""

import itertools
import json
import random
from dataclasses import asdict
from typing import NamedTuple

from .faults import Fault, random_fault
from .workload import Operation, OperationGenerator

ROUND_SECONDS = 25
OPERATIONS_PER_ROUND = 26
FAULTS_PER_ROUND = (5, 11)


class Step(NamedTuple):
    """An action, and its start in seconds after the start of its round."""

    at: float
    action: Operation | Fault


def generate(seed, cluster):
    """Yields the steps of one round after another, without end."""
    rng = random.Random(seed)
    generator = OperationGenerator(rng, cluster)
    while True:
        times = sorted(round(rng.uniform(0, ROUND_SECONDS), 2) for _ in range(OPERATIONS_PER_ROUND))
        operations = [Step(at, generator.next()) for at in times]
        # Each fault starts together with an operation on the same host, to interrupt it.
        victims = rng.sample(operations, rng.randint(*FAULTS_PER_ROUND))
        faults = [Step(at, random_fault(rng, cluster, victim.host)) for at, victim in victims]
        yield sorted(operations + faults, key=lambda step: step.at)


def append(path, number, steps):
    """Appends a round to a file, one JSON object for each step."""
    with open(path, "a") as file:
        for at, action in steps:
            key = "fault" if isinstance(action, Fault) else "operation"
            print(json.dumps({"round": number, "at": at, key: asdict(action)}), file=file)


def load(path):
    """Reads the rounds that `append` wrote."""

    def step(line):
        action = Fault(**line["fault"]) if "fault" in line else Operation(**line["operation"])
        return Step(line["at"], action)

    lines = map(json.loads, path.read_text().splitlines())
    rounds = itertools.groupby(lines, key=lambda line: line["round"])
    return [[step(line) for line in group] for _, group in rounds]
