"""Hosts with real Docker Engines, from `tests/lab`.

On a host with systemd, every container, the plugin and every service has a cgroup of its own in
`system.slice`, and they compete for the CPUs with equal weights. These hosts have the same layout.
Programs enter the cgroup of their container, and a peer's daemon gets its own, like a service.
"""

import json
import os
import shlex
from pathlib import Path

from .lab import REPOSITORY, BenchError, Place, sh, wait_until

LAB_SH = REPOSITORY / "tests/lab/lab.sh"
CGROUPS = Path("/sys/fs/cgroup")
HAS_CGROUP_V2 = (CGROUPS / "cgroup.controllers").exists()
# Seconds. Several labs start their engines and create their plugins at the same time.
SETUP_TIMEOUT = 180


class EngineHost(Place):
    """A host with a Docker Engine. `sh` and `start` enter only its network namespace."""

    def __init__(self, lab, number, lab_name):
        pid = Path(f"/run/weave-lab/{lab_name}/host{number}/pid").read_text().strip()
        super().__init__(lab, f"h{number}", ["nsenter", f"--net=/proc/{pid}/ns/net"])
        self.number = number
        self.underlay = f"192.168.77.{number}"
        self._lab_name = lab_name
        self._processes = Path(f"/proc/{pid}/root/proc")
        # The parent of the CPU cgroups. With cgroup v1, `tests/lab` uses the root for all hosts.
        self._slice = CGROUPS / (f"weave-lab/{lab_name}/host{number}" if HAS_CGROUP_V2 else "cpu")
        if HAS_CGROUP_V2:
            self._enable_cpu_controller()

    def enter(self, command):
        """Runs a command in all of the host's namespaces."""
        return _lab_sh(self._lab_name, f"exec {self.number} {command}")

    def start(self, *argv):
        """Starts a process in a new cgroup, as systemd starts a service."""
        cgroup = self._slice / f"{self.name}s{next(self.lab.serials)}"
        cgroup.mkdir()
        self.lab.callback(cgroup.rmdir)
        return super().start(*_in_cgroup(cgroup), *argv)

    def launch(self, binary, arguments):
        """Installs the plugin, which the binary builds from itself and its own manifest."""
        # The host has its own /run and /var/lib, which may hide the binary.
        copy = shlex.quote(str(self.directory / "weave"))
        sh(f"cp {shlex.quote(str(binary))} {copy}")
        self.enter(f"{copy} launch {arguments}")
        self._cpu_cgroup(self.enter("pgrep -f '^/weave plugin .'"))

    def report(self, field):
        """Returns a field of the plugin's status report."""
        return json.loads(self.sh("curl -sSf http://127.0.0.1:6782/report"))[field]

    def run(self, network):
        """Starts an idle container on a Docker network."""
        name = f"c{next(self.lab.serials)}"
        # Docker's cgroupfs driver would otherwise give all containers together one share.
        parent = "--cgroup-parent /" if HAS_CGROUP_V2 else ""
        self.enter(f"docker run -d --name {name} --network {network} {parent} lab")
        [details] = json.loads(self.enter(f"docker inspect {name}"))
        pid = str(details["State"]["Pid"])
        enter = ["nsenter", f"--net={self._processes / pid}/ns/net"]
        container = Place(self.lab, name, [*_in_cgroup(self._cpu_cgroup(pid)), *enter])
        container.address = details["NetworkSettings"]["Networks"][network]["IPAddress"]
        return container

    def add_host_container(self):
        """Starts a container that shares this host's network."""
        container = self.run("host")
        container.address = self.underlay
        return container

    def add_routed_bridge(self, prefix, mtu):
        """Creates a network for `prefix`.0/24, and returns a function that adds a container."""
        self.enter(
            f"docker network create --subnet {prefix}.0/24 -o com.docker.network.driver.mtu={mtu} "
            "-o com.docker.network.bridge.enable_ip_masquerade=false "
            f"-o com.docker.network.bridge.gateway_mode_ipv4=nat-unprotected routed-{prefix}"
        )
        return lambda: self.run(f"routed-{prefix}")

    def _cpu_cgroup(self, pid):
        """Returns the CPU cgroup of a process. Fails unless it competes with all the others."""
        for line in (self._processes / pid / "cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            if HAS_CGROUP_V2 and not controllers:
                cgroup = CGROUPS / path.lstrip("/")
            elif "cpu" in controllers.split(","):
                # A container's path names its host's cgroup, over which the root is mounted.
                path = path.removeprefix(f"/weave-lab/{self._lab_name}/host{self.number}")
                cgroup = self._slice / path.lstrip("/")
            else:
                continue
            if cgroup.parent == self._slice and cgroup.is_dir():
                return cgroup
        raise BenchError(f"process {pid} of {self.name} has no CPU cgroup in {self._slice}")

    def _enable_cpu_controller(self):
        # A cgroup that distributes resources must not have processes of its own.
        for pid in (self._slice / "cgroup.procs").read_text().split():
            (self._slice / "init/cgroup.procs").write_text(pid)
        for cgroup in [*reversed(self._slice.parents[:3]), self._slice]:
            (cgroup / "cgroup.subtree_control").write_text("+cpu")


def add_engines(lab, binary=None, password=None):
    """Gives a lab two hosts with Docker Engines, and launches `binary` on them if there is one."""
    name = f"{os.environ.get('LAB', 'bench')}-{lab.name}"
    lab.callback(_lab_sh, name, "down")
    _lab_sh(name, "up 2")
    _lab_sh(name, "image")
    lab.hosts = [EngineHost(lab, number, name) for number in (1, 2)]
    if not binary:
        return

    peers = " ".join(host.underlay for host in lab.hosts)
    # The first launch would otherwise wait for the second.
    lab.hosts[0].launch(binary, f"--password {password} --ipalloc-init consensus=1")
    lab.hosts[1].launch(binary, f"--password {password} --ipalloc-init observer {peers}")
    for host in lab.hosts:
        wait_until("the network exists", lambda: host.enter("docker network inspect weave"))


def _lab_sh(name, arguments):
    # Routed bridges need Engine 28.
    environment = dict(os.environ, LAB=name, ENGINE="28")
    script = f"{shlex.quote(str(LAB_SH))} {arguments}"
    return sh(script, timeout=SETUP_TIMEOUT, env=environment)


def _in_cgroup(cgroup):
    return ["sh", "-ec", 'echo $$ >"$0"; exec "$@"', str(cgroup / "cgroup.procs")]
