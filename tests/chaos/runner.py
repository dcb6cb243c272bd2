"""Runs rounds of operations and faults, and checks the invariants after each one."""

import contextlib
import json
import time
from dataclasses import asdict, dataclass

from . import invariants, plan, surplus_tasks, unallocated_tasks, visitor
from .cluster import network_of
from .convergence import converge
from .faults import Fault, FaultInjector
from .forgotten_addresses import ForgottenAddresses
from .escaper import Escaper
from .intruder import Intruder
from .local_names import LocalNames
from .resources import ResourceMonitor
from .restart_loops import RestartLoops
from .workload import Workload

# Seconds after which a task counts as lost by swarm's scheduler, which normally needs under one.
SCHEDULING_TIMEOUT = 30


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
    # What the test had to do in place of an operator.
    interventions: list[str]
    # How many container interfaces were checked.
    interfaces: int


class Runner:
    """Holds the state that carries over from round to round."""

    def __init__(self, lab, cluster):
        self.rounds = []
        self.monitor = ResourceMonitor(lab)
        self.intruder = Intruder(lab)
        self.local_names = LocalNames(lab)
        self.escaper = Escaper(lab, cluster)
        self._lab = lab
        self._cluster = cluster
        self._workload = Workload(lab)
        self._injector = FaultInjector(lab)
        self._forgotten_addresses = ForgottenAddresses(lab)
        self._restart_loops = RestartLoops(lab)
        # Lasting violations that are still present. A leak is reported once, not in every round.
        self._known = set()
        self._snapshot = None
        self._interventions = []
        self._engines_killed = set()
        self._inconsistent = set()
        # When each task was first seen waiting for the scheduler, by task ID.
        self._unscheduled = {}

    @property
    def can_continue(self):
        """Whether the hosts could be inspected at the end of the last round."""
        return self._snapshot is not None

    def run_round(self, steps):
        """Runs the steps of one round, waits for convergence and returns the result."""
        with visitor.visiting(self._lab) if self._cluster.has_password else contextlib.nullcontext():
            return self._run_round(steps)

    def _run_round(self, steps):
        number = len(self.rounds) + 1
        self._lab.log(f"ROUND {number}")
        plan.append(self._lab.logs / "plan.jsonl", number, steps)
        self._workload.interrupted_links.clear()
        self._injector.start_round()
        self._restart_loops.start_round()
        self.escaper.start()
        removal = self._schedule_removal(steps)
        operations, faults = self._run_steps(steps)
        self._engines_killed = {fault.host for fault in faults if fault.kind == "kill dockerd"}
        self._interventions = self._injector.recover()
        if removal:
            removal.result()
        self._lab.log("ALL FAULTS REVERTED")

        state = converge(self._lab, self._check_state, self._known)
        lasting, remaining = state.lasting, state.remaining
        if self.can_continue:
            if lasting:
                self._save_snapshot(number)
            resources = self.monitor.check()
            startup = converge(self._lab, lambda: invariants.check_startup(self._lab), self._known)
            lasting = lasting | startup.lasting | (resources - self._known)
            remaining = remaining | startup.remaining | resources
            self._workload.start_stopped_containers()
        for watcher in (self.intruder, self.local_names, self.escaper):
            lasting = lasting | watcher.take_violations()
        self._known = remaining

        result = Round(
            number=number,
            operations=len(operations),
            succeeded=sum(job.done() and job.result() for job in operations),
            faults=[fault.kind for fault in faults],
            convergence=state.seconds,
            violations=sorted(lasting),
            interventions=self._interventions,
            interfaces=len(self._snapshot.interfaces) if self._snapshot else 0,
        )
        self.rounds.append(result)
        with open(self._lab.logs / "rounds.jsonl", "a") as file:
            usage = self.monitor.samples[-1].usage if self.can_continue else None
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

    def _check_state(self):
        violations, self._snapshot = invariants.check_state(
            self._lab, self._cluster, self._workload
        )
        if self._snapshot and not self._workload.running:
            self._remove_inconsistent_containers()
            self._replace_unscheduled_tasks()
            self._interventions += self._forgotten_addresses.repair(self._snapshot)
            if violations:
                self._interventions += self._restart_loops.repair(self._snapshot)
                self._interventions += surplus_tasks.repair(self._lab, self._snapshot)
                self._interventions += unallocated_tasks.repair(self._lab, self._snapshot)
        return violations

    def _replace_unscheduled_tasks(self):
        """Updates the services with a task that swarm's scheduler has lost track of.

        Such a task has its addresses, so IPAM is done with it. It has no node, so the network
        driver has not seen it. The scheduler reports no obstacle either.
        """
        now = time.monotonic()
        services = {
            task["ID"]: task["ServiceID"]
            for task in self._snapshot.tasks
            if task["Status"]["State"] == "pending"
            and not task["Status"].get("Err")
            and not task.get("NodeID")
        }
        self._unscheduled = {id: self._unscheduled.get(id, now) for id in services}
        for id, since in self._unscheduled.items():
            if now - since > SCHEDULING_TIMEOUT:
                manager = self._snapshot.hosts[0].host
                update = "docker service update -d --force --no-resolve-image"
                result = manager.run(f"{update} {services[id]}")
                self._lab.log(f"{manager} RECOVER replace task {id}: {result}")
                self._interventions.append("replaced a task that swarm never scheduled")
                self._unscheduled[id] = now

    def _remove_inconsistent_containers(self):
        """Removes the containers for which two consecutive snapshots show a fault of Docker's."""
        containers = {c.details["Id"]: c for c in self._snapshot.containers}
        inconsistent = {
            id for id, container in containers.items() if self._is_dockers_fault(container)
        }
        for id in inconsistent & self._inconsistent:
            container = containers[id]
            result = container.host.run(f"docker rm -f {id}")
            self._lab.log(f"{container.host} RECOVER remove {container.name}: {result}")
            self._interventions.append(
                "removed a container whose networks Docker had recorded wrongly"
            )
        self._inconsistent = inconsistent

    def _is_dockers_fault(self, container):
        """Whether Docker's record of a container is wrong for a reason that no driver can fix.

        Docker changes the interface and its record in separate steps. It does not reconcile them if
        it is killed in between, or if a fault interrupts a `connect` or `disconnect`.

        Engine 28 can also remove the sandbox of a running container. That is only excused once
        `weave status` has named the container.
        """
        if not container.details["NetworkSettings"]["SandboxKey"]:
            warnings = (warning for state in self._snapshot.hosts for warning in state.warnings)
            return any(container.name in warning for warning in warnings)

        only_recorded, only_configured = invariants.address_mismatch(container)
        if only_configured and not only_recorded and container.host.number in self._engines_killed:
            return True
        links = {
            (container.name, network_of(address)) for address in only_recorded | only_configured
        }
        return bool(links) and links <= self._workload.interrupted_links

    def _save_snapshot(self, number):
        hosts = {
            str(state.host): vars(state) | {"containers": [c.details for c in state.containers]}
            for state in self._snapshot.hosts
        }
        text = json.dumps(vars(self._snapshot) | {"hosts": hosts}, indent=1, default=str)
        (self._lab.logs / f"snapshot-{number}.json").write_text(text)
