"""Connects Ansible to the hosts of a lab, in place of SSH."""

import subprocess
from pathlib import Path

from ansible.plugins.connection import ConnectionBase

DOCUMENTATION = """
name: lab
short_description: Run tasks on a lab host
description: Enters the namespaces of the lab host whose number ends the address.
extends_documentation_fragment:
  - connection_pipelining
"""

LAB = Path(__file__).resolve().parents[2] / "lab.sh"


class Connection(ConnectionBase):
    transport = "lab"
    has_pipelining = True

    def exec_command(self, cmd, in_data=None, sudoable=True):
        result = self._run(["sh", "-c", cmd], input=in_data or b"", capture_output=True)
        return result.returncode, result.stdout, result.stderr

    # The hosts share this machine's files, apart from their own /run, /var/lib and /usr/local/bin.
    def put_file(self, in_path, out_path):
        self._run(["cp", in_path, out_path], check=True)

    def fetch_file(self, in_path, out_path):
        self._run(["cp", in_path, out_path], check=True)

    def close(self):
        pass

    def _connect(self):
        return self

    def _run(self, command, **options):
        number = self._play_context.remote_addr.rpartition(".")[2]
        return subprocess.run([LAB, "exec", number, *command], **options)
