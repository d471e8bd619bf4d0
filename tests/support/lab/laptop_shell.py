"""A shell on a laptop, from which `shoal` reaches a lab machine through a real sshd."""

import os
import subprocess
import sys
from pathlib import Path

from lab.cluster import Cluster
from tests.support.lab import ssh_lab


class LaptopShell:
    """Starts the machines, each with sshd. `environment` names the first as the host."""

    def __init__(self, cluster: Cluster, machines: int = 3, *, joined: bool = True) -> None:
        cluster.prepare(machines)
        self.cluster, self.laptop = cluster, ssh_lab.Laptop(cluster)
        self.home = self.laptop.home
        for machine in cluster.machines:
            ssh_lab.rent(machine, self.laptop)
            (machine.directory / "bin/shoal").symlink_to("installed")
        if joined:
            cluster.up(machines)
        self.environment = {
            "PATH": f"{self.home}/bin:{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HOME": str(self.home),
            "SHOAL_HOST": f"ssh://root@{cluster.machines[0].ip}",
        }

    def start(self, script: str) -> subprocess.Popen[str]:
        command = ["env", "--default-signal=INT", "bash", "-eo", "pipefail", "-c", script]
        return subprocess.Popen(
            self.cluster.switch.enter(command, self.home),
            env=self.environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )

    def run(self, script: str, code: int = 0) -> str:
        """Run `script`, check its exit code, and return all its output."""
        process = self.start(script)
        output = process.communicate()[0]
        assert process.returncode == code, output
        return output
