"""Runs the daemon of a lab machine as a service of systemd, with the package's own unit.

Here, systemd runs as a user's service manager, which has the same targets and messages as that of
the system.
"""

import subprocess
from collections.abc import Mapping
from pathlib import Path

import pytest

from lab import cgroups
from lab.api import wait_until
from lab.machine import Machine
from lab.size import in_cgroup
from tests.support.paths import ROOT

PROGRAM = Path("/lib/systemd/systemd")

needs_systemd = pytest.mark.skipif(not PROGRAM.exists(), reason="systemd is not installed")


class UserSystemd:
    """systemd on `machine`. `units`: contents of more units by name. One has to want shoald."""

    def __init__(self, machine: Machine, directory: Path, units: Mapping[str, str]) -> None:
        machine.boot()
        machine.exec("mount", "-t", "tmpfs", "tmpfs", "/run")
        machine.exec("mkdir", "-p", "/run/systemd/system", "/run/own")
        self._machine = machine
        unit_directory, programs = directory / "units", directory / "bin"
        for made in (unit_directory, programs):
            made.mkdir()
        for name, text in units.items():
            (unit_directory / name).write_text(f"{text}\n")
        path = f"PATH={programs}:/usr/sbin:/usr/bin:/sbin:/bin"
        settings = (
            f"WorkingDirectory={ROOT}\nEnvironment={path}\nStandardError=append:{machine.log}"
        )
        service = (ROOT / "package/shoald.service").read_text()
        command = " ".join(machine.daemon_command())
        (unit_directory / "shoald.service").write_text(
            service.replace("/usr/bin/shoald --config /etc/shoal/shoald.toml", command)
            .replace("TimeoutStopSec=40", "TimeoutStopSec=1")
            .replace("[Service]", f"[Service]\n{settings}")
        )
        (programs / "systemctl").write_text('#!/bin/sh\nexec /usr/bin/systemctl --user "$@"\n')
        (programs / "systemctl").chmod(0o755)
        self._environment = (
            "env",
            "XDG_RUNTIME_DIR=/run/own",
            f"SYSTEMD_UNIT_PATH={unit_directory}:/usr/lib/systemd/user",
            path,
        )
        # systemd puts its units below its own cgroup, so two labs would share that of shoald.
        cgroup = f"{machine.cgroup_parent}-systemd"
        for hierarchy in cgroups.hierarchies():
            cgroups.create(hierarchy, cgroup)
        start = machine.enter([*self._environment, str(PROGRAM), "--user", "--log-target=console"])
        self._process = subprocess.Popen(in_cgroup(cgroup, start))
        wait_until(self._answers, "the daemon answers", 60)

    def _answers(self) -> bool:
        if self._process.poll() is not None:
            pytest.skip("systemd does not run here")
        return self._machine.api.get("/_ping") is not None

    def systemctl(self, *arguments: str) -> str:
        return self._machine.exec(*self._environment, "systemctl", *arguments)

    def exit(self) -> None:
        """Let systemd exit as at a shutdown, and wait until all services have stopped."""
        self.systemctl("exit")
        self._process.wait()
