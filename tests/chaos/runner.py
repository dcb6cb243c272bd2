"""Runs rounds of operations and faults, and checks the invariants after each one."""

import contextlib
import json
import time
from dataclasses import asdict, dataclass

from . import breakdowns, invariants, plan, visitor
from .convergence import converge
from .crashes import CrashMonitor
from .escaper import Escaper
from .excuses import Excuses
from .faults import Fault, FaultInjector
from .intruder import Intruder
from .local_names import LocalNames
from .resources import ResourceMonitor
from .workload import Workload


@dataclass
class Round:
    """The result of one round."""

    number: int
    operations: int
    succeeded: int
    # The kind of each fault that was injected.
    faults: list[str]
    # Seconds from the end of the last fault to the start of the last check.
    convergence: float
    # The lasting violations that no earlier round has reported.
    violations: list[invariants.Violation]
    # The failures of Docker that explain other lasting violations.
    breakdowns: list[str]
    # The script in tests/findings/ for each container that the test has removed.
    excuses: list[str]
    # How many container interfaces were checked.
    interfaces: int


class Runner:
    """Holds the state that carries over from round to round."""

    def __init__(self, lab, cluster):
        self.rounds = []
        # The violations that `finish` has found.
        self.final_violations = []
        self.monitor = ResourceMonitor(lab)
        self.intruder = Intruder(lab)
        self.local_names = LocalNames(lab)
        self.escaper = Escaper(lab, cluster)
        self._lab = lab
        self._cluster = cluster
        self._workload = Workload(lab)
        self._injector = FaultInjector(lab)
        self._watchers = (self.escaper, CrashMonitor(lab), self.intruder, self.local_names)
        # Lasting violations that are still present. A leak is reported once, not in every round.
        self._known = set()
        self._snapshot = None

    @property
    def has_failed(self):
        """Whether there was a lasting violation that no breakdown of Docker explains."""
        return bool(self.final_violations) or any(result.violations for result in self.rounds)

    @property
    def breakdowns(self):
        """The failures of Docker that have ended the run."""
        return [cause for result in self.rounds for cause in result.breakdowns]

    @property
    def can_continue(self):
        """Whether Docker works, and the hosts could be inspected at the end of the last round."""
        return self._snapshot is not None and not self.breakdowns

    def finish(self):
        """Collects what the watchers have seen since the last complete round."""
        for watcher in self._watchers:
            self.final_violations += sorted(watcher.take_violations())

    def run_round(self, steps):
        """Runs the steps of one round, waits for convergence and returns the result."""
        with visitor.visiting(self._lab) if self._cluster.has_password else contextlib.nullcontext():
            return self._run_round(steps)

    def _run_round(self, steps):
        number = len(self.rounds) + 1
        self._lab.log(f"ROUND {number}")
        plan.append(self._lab.logs / "plan.jsonl", number, steps)
        self._workload.start_round()
        self._injector.start_round()
        excuses = Excuses(self._workload)
        self.escaper.start()
        removal = self._schedule_removal(steps)
        operations, faults = self._run_steps(steps)
        if removal:
            removal.result()
        self._lab.log("ALL FAULTS REVERTED")

        state = converge(self._lab, lambda: self._check_state(excuses), self._known)
        lasting, remaining = state.lasting, state.remaining
        causes = self._explain(lasting)
        if self._snapshot:
            if lasting:
                self._save_snapshot(number)
            resources = self.monitor.check()
            startup = converge(self._lab, lambda: invariants.check_startup(self._lab), self._known)
            causes |= self._explain(startup.lasting | resources)
            lasting = lasting | startup.lasting | (resources - self._known)
            remaining = remaining | startup.remaining | resources
            self._workload.start_stopped_containers()
        lasting = lasting - causes.keys()
        for watcher in self._watchers:
            lasting = lasting | watcher.take_violations()
        self._known = remaining

        result = Round(
            number=number,
            operations=len(operations),
            succeeded=sum(job.done() and job.result() for job in operations),
            faults=[fault.kind for fault in faults],
            convergence=state.seconds,
            violations=sorted(lasting),
            breakdowns=sorted(set(causes.values())),
            excuses=excuses.used,
            interfaces=len(self._snapshot.interfaces) if self._snapshot else 0,
        )
        self.rounds.append(result)
        with open(self._lab.logs / "rounds.jsonl", "a") as file:
            usage = self.monitor.samples[-1].usage if self._snapshot else None
            print(json.dumps(asdict(result) | {"usage": usage}), file=file)
        return result

    def _schedule_removal(self, steps):
        """Removes the visitor together with a fault in the middle of the round, on the same host."""
        faults = [step for step in steps if isinstance(step.action, Fault)]
        if not self._cluster.has_password:
            return None
        at, action = faults[len(faults) // 2] if faults else steps[0]
        return self._lab.background(visitor.remove, self._lab, at, action.host)

    def _run_steps(self, steps):
        """Returns the futures of the operations and the injected faults, once all are reverted."""
        start = time.monotonic()
        operations, faults = [], []
        for at, action in steps:
            self._lab.sleep(start + at - time.monotonic())
            if isinstance(action, Fault):
                faults.append((action, self._lab.background(self._injector.inject, action)))
            else:
                operations.append(self._lab.background(self._workload.perform, action))
        return operations, [fault for fault, job in faults if job.result()]

    def _check_state(self, excuses):
        violations, self._snapshot = invariants.check_state(
            self._lab, self._cluster, self._workload
        )
        if violations and self._snapshot and not self._workload.running:
            excuses.apply(self._snapshot)
        return violations

    def _explain(self, violations):
        causes = breakdowns.explain(self._lab, self._cluster, self._snapshot, violations)
        for violation, cause in causes.items():
            self._lab.log(f"BREAKDOWN {cause}: {violation}")
        return causes

    def _save_snapshot(self, number):
        hosts = {
            str(state.host): vars(state) | {"containers": [c.details for c in state.containers]}
            for state in self._snapshot.hosts
        }
        text = json.dumps(vars(self._snapshot) | {"hosts": hosts}, indent=1, default=str)
        (self._lab.logs / f"snapshot-{number}.json").write_text(text)
