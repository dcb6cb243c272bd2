"""Evidence that Docker itself has broken, which ends a run as inconclusive.

Nothing is repaired. A breakdown explains only the violations that concern the broken engine,
service or container, and any other violation still fails the run.
"""

import re
import time
from datetime import datetime

from .cluster import OWN_IPAM_NETWORKS
from .excuses import false_exits
from .faults import was_start_obstructed
from .invariants import AVAILABILITY, RECOVERY_LIMIT, STARTUP
from .snapshot import virtual_ips

# The message of a Go program that has crashed, and the stack of the goroutine that caused it.
GO_PANIC = re.compile(r"^((?:panic|fatal error): .*)\n(?:.*\n)*?goroutine .*\n((?:.+\n?)+)", re.M)
LOCK_FRAME = re.compile(r"sync\.\(\*(RW)?Mutex\)\.R?Lock")
PLUGIN_FRAME = re.compile(r"/pkg/plugins\.|/plugin\.\(\*Manager\)")
# Seconds for which a goroutine must keep waiting for a lock.
DEADLOCK_SECONDS = 20
# Seconds after which swarm has lost track of a task. Each step normally takes less than one.
STUCK_TASK_SECONDS = 60
# Requests that a manager forwards to the leader, so that they fail on other hosts too.
SWARM_REQUEST = re.compile(r"GET /(networks|services|tasks)")


def explain(lab, cluster, snapshot, violations):
    """Returns the breakdown for each violation that has one. `snapshot` may be None."""
    # Docker cannot justify a crash or a breach of safety, which have shorter limits.
    violations = [violation for violation in violations if violation.limit == RECOVERY_LIMIT]
    outages = [v for v in violations if v.invariant in (AVAILABILITY, STARTUP)]
    causes = {}

    for host in lab.hosts:
        own = [v for v in outages if v.subject == str(host)]
        affected = own + [v for v in outages if cluster.swarm and SWARM_REQUEST.match(v.detail)]
        hung = [v for v in affected if "docker.sock: TimeoutError" in v.detail]
        if affected and (cause := _panic(host)):
            causes |= dict.fromkeys(affected, cause)
        elif own and _has_given_up_on_plugin(host):
            causes |= dict.fromkeys(own, f"dockerd on {host} gave up on a plugin that a fault hit")
        elif hung and _is_deadlocked(host):
            causes |= dict.fromkeys(hung, f"dockerd on {host} is deadlocked")

    if snapshot and violations:
        for cause, service in _stuck_services(lab, snapshot):
            stuck = [v for v in violations if (v.invariant, v.subject) == ("services", service)]
            causes |= dict.fromkeys(stuck, f"{cause} of {service}")

        # A command that hangs may be waiting for the plugin, whatever its container's state.
        violations = [v for v in violations if v.invariant != "operations_return"]
        for cause, names in (*_broken_containers(snapshot), *_duplicates(lab, snapshot)):
            causes |= {v: cause for v in violations if _concerns_only(v, names)}
    return causes


def _concerns_only(violation, names):
    """Whether the subject has one of these names or addresses, or else each listed item does."""
    name = re.compile(rf"\b({'|'.join(re.escape(str(name)) for name in names)})\b")
    if name.search(violation.subject):
        return True

    items = violation.detail.split(" | ")
    if lists := re.fullmatch("unexpected: (.*); missing: (.*)", violation.detail):
        items = set(", ".join(lists.groups()).split(", ")) - {"none"}
    return all(name.search(item) for item in items)


def _log_since_start(host):
    return host.dockerd_log().rpartition('msg="Starting up"')[2]


def _panic(host):
    """Describes a panic of dockerd, unless it was in code that a driver's response can reach."""
    panic = GO_PANIC.search(_log_since_start(host))
    if not panic or re.search("plugin|libnetwork", panic[2]) or host.dockerd_pid():
        return None
    return f"dockerd on {host} crashed with `{panic[1]}`"


def _has_given_up_on_plugin(host):
    """Whether dockerd has failed to start the plugin while a fault killed or paused the daemon."""
    if not was_start_obstructed(host):
        return False
    is_down = host.dockerd_pid() is None or host.daemon_pid() is None
    return is_down and "failed to enable plugin" in _log_since_start(host)


def _is_deadlocked(host):
    """Whether a goroutine keeps waiting for a lock while none is waiting for a plugin."""
    waiting = []
    for delay in (0, DEADLOCK_SECONDS):
        host.lab.sleep(delay)
        files = "/run/docker/goroutine-stacks-*"
        dump = host.run(f"rm -f {files}; pkill -USR1 -F /run/docker.pid && sleep 5 && cat {files}")
        (host.lab.logs / f"stacks-{host}.log").write_text(dump.output)
        if not dump.ok or PLUGIN_FRAME.search(dump.output):
            return False

        # Each stack begins with "goroutine ID".
        stacks = dump.output.split("\n\n")
        waiting.append({stack.split()[1] for stack in stacks if LOCK_FRAME.search(stack)})
    return bool(set.intersection(*waiting))


def _stuck_services(lab, snapshot):
    """Yields a cause and a name for each service whose tasks swarm has stopped working on."""
    for service in snapshot.services:
        name = service["Spec"]["Name"]
        tasks = [task for task in snapshot.tasks if task.get("ServiceID") == service["ID"]]
        tasks = [task for task in tasks if task["DesiredState"] == "running"]

        # The leader does not retry (swarmkit, manager/orchestrator/replicated/services.go).
        conflict = 'msg="failed to update task to REMOVE" error="update out of sequence"'
        replicas = service["Spec"]["Mode"]["Replicated"]["Replicas"]
        if len({task["Slot"] for task in tasks}) > replicas and lab.has_logged(conflict):
            yield "swarm failed to remove a task", name

        for task in tasks:
            status = task["Status"]
            age = time.time() - datetime.fromisoformat(status["Timestamp"]).timestamp()
            if age < STUCK_TASK_SECONDS:
                continue

            # IPAM is done with such a task, and no network driver has seen it yet.
            if status["State"] == "pending" and not status.get("Err") and not task.get("NodeID"):
                yield "swarm never scheduled a task", name
            if status["State"] == "new" and any(_awaits_retry(host, task) for host in lab.hosts):
                yield "after a full disk, swarm did not ask again for an address", name


def _awaits_retry(host, task):
    """Whether swarm last asked for the task's address while a fault had filled the disk."""
    if not any(span.kind == "full disk" for span in host.faults):
        return False
    failures = re.findall(f"allocate network IP for task {task['ID']}.*", host.dockerd_log())
    return bool(failures) and "No space left on device" in failures[-1]


def _broken_containers(snapshot):
    """Yields a cause, and the name and addresses of the container."""
    for container in snapshot.containers:
        is_reported = any(container.name in warning for warning in snapshot.warnings)
        if is_reported and not container.details["NetworkSettings"]["SandboxKey"]:
            names = [container.name, *container.addresses, *container.docker_addresses]
            # Swarm counts such a task as running, so its service stays short of a replica.
            if container.service:
                names.append(container.service)
            yield f"Docker runs {container.name} without a sandbox", names

    for state in snapshot.hosts:
        for id in false_exits(state.host).keys() & state.container_names.keys():
            task = state.host.run(f"runc --root /run/docker/runtime-runc/moby state {id}")
            if '"status": "created"' in task.output:
                name = state.container_names[id]
                yield f"Docker never started the task of {name} after a false exit", [name]


def _duplicates(lab, snapshot):
    """Yields a cause, and an address that Docker's own allocator has reused, with its users."""
    warnings = [line for line in snapshot.warnings if "swarm has allocated it twice" in line]
    for interface in snapshot.interfaces:
        address, container = interface.ipv4, interface.container
        named = f"address {address} of container {container.name} "
        if interface.network in OWN_IPAM_NETWORKS or not any(named in line for line in warnings):
            continue

        if _was_forgotten(lab, snapshot, interface) or snapshot.started_without_task(interface):
            users = [c for c in snapshot.containers if address in c.addresses]
            names = [address, *(user.service or user.name for user in users)]
            names += [s["Spec"]["Name"] for s in snapshot.services if address in virtual_ips(s)]
            yield f"swarm allocated {address} twice", names


def _was_forgotten(lab, snapshot, interface):
    """See tests/findings/swarm_forgets_addresses_without_the_driver.sh."""
    network = interface.container.details["NetworkSettings"]["Networks"].get(interface.network, {})
    message = f"failed allocating network {network.get('NetworkID')} during init"
    return snapshot.swarm_addresses.count(interface.ipv4) > 1 and lab.has_logged(message)
