"""A fifth host that joins before each round, and is shut out with `weave remove` during its faults."""

import contextlib
import os
import shutil
import subprocess
import time

from .lab import HOST_COUNT, LabError, run, underlay_address

NICKNAME = "visitor"
# Seconds until all hosts must know the visitor, and until one must have accepted its removal.
JOIN_TIMEOUT = 60
REMOVAL_TIMEOUT = 180


@contextlib.contextmanager
def visiting(lab):
    """Runs a daemon without Docker that has joined the mesh. It keeps trying after its removal."""
    namespace = f"weave-lab-{lab.name}-{NICKNAME}"
    root = lab.scratch / NICKNAME
    for directory in ("run/docker/plugins", "var/lib"):
        (root / directory).mkdir(parents=True)
    environment = {
        "PATH": os.environ["PATH"],
        "WEAVE_HOST_ROOT": str(root),
        "WEAVE_PASSWORD": lab.host(1).run("weave password").require(),
    }
    command = ["ip", "netns", "exec", namespace, lab.scratch / "weave", "daemon", "--no-dns"]
    command += ["--nickname", NICKNAME, *(host.address for host in lab.hosts)]

    with contextlib.ExitStack() as cleanup:
        cleanup.callback(shutil.rmtree, root, ignore_errors=True)
        cleanup.callback(run, "umount", "--lazy", root / "run/netns/weave")
        cleanup.callback(run, "ip", "netns", "delete", namespace)
        _connect(lab, namespace)
        cleanup.callback(run, "ip", "-n", namespace, "link", "delete", "eth0")

        log = cleanup.enter_context(open(lab.visitor_log, "a"))
        daemon = cleanup.enter_context(
            # In its own process group, so that Ctrl-C does not look like a crash.
            subprocess.Popen(command, env=environment, stdout=log, stderr=log, process_group=0)
        )
        cleanup.callback(_stop, daemon, log)
        _wait_until_known(lab)
        yield


def remove(lab, at, first):
    """After `at` seconds, removes the visitor on the host with number `first`, or else on the next."""
    lab.sleep(at)
    deadline = time.monotonic() + REMOVAL_TIMEOUT
    number = first
    while time.monotonic() < deadline:
        host = lab.host(number)
        result = host.run(f"weave remove --yes {_visitor_id(host)}")
        lab.log(f"{host} weave remove {NICKNAME}: {result}")
        # The removal can be in effect although a fault has kept the command from succeeding.
        if result.ok or not any(_knows_visitor(other) for other in lab.hosts):
            return
        number = number % HOST_COUNT + 1
        lab.sleep(1)
    raise LabError(f"no host has removed the {NICKNAME}")


def _stop(daemon, log):
    """Kills the visitor. It has no supervisor, so this logs an earlier exit for `crashes`."""
    if daemon.poll() is not None:
        print(f"the daemon exited unexpectedly (return code {daemon.returncode})", file=log)
    daemon.kill()


def _connect(lab, namespace):
    switch = f"weave-lab-{lab.name}"
    run("ip", "netns", "delete", namespace)
    for command in [
        f"netns add {namespace}",
        f"-n {switch} link add {NICKNAME} type veth peer name eth0 netns {namespace}",
        f"-n {switch} link set {NICKNAME} master br0 up",
        f"-n {namespace} link set lo up",
        f"-n {namespace} link set eth0 address 02:00:00:00:77:05 up",
        f"-n {namespace} address add {underlay_address(HOST_COUNT + 1)}/24 dev eth0",
    ]:
        run("ip", *command.split()).require()


def _visitor_id(host):
    """Returns the visitor's ID if the host lists it. Its name is that of the earlier visitors."""
    for row in host.run("weave status peers").output.splitlines():
        if row.startswith(f"{NICKNAME} "):
            return row.split()[1]
    return NICKNAME


def _knows_visitor(host):
    """Whether the host lists the visitor, or may do so once it responds."""
    result = host.run("weave status peers")
    return NICKNAME in result.output or not result.ok


def _wait_until_known(lab):
    deadline = time.monotonic() + JOIN_TIMEOUT
    while not all(_knows_visitor(host) for host in lab.hosts):
        if time.monotonic() > deadline:
            raise LabError(f"the {NICKNAME} has not joined: see {lab.visitor_log}")
        lab.sleep(0.5)
