"""Runs the tests of routes with the HAProxy of this computer, and with that of new machines."""

from pathlib import Path

import pytest

from lab import routes
from lab.cluster import Cluster
from tests.support.lab.matrices import split_cases
from tests.support.local_proxy import PROGRAMS


def both_versions(*, in_ci: str) -> pytest.MarkDecorator:
    """Return a marker that runs a module on a lab for each version. CI runs only one of them."""
    versions = split_cases(PROGRAMS, in_ci=[in_ci])
    return pytest.mark.parametrize("cluster", versions, indirect=True, scope="module")


def require_program(name: str) -> Path:
    """Return the program for a key of `PROGRAMS`. If it is missing, skip the test."""
    program = PROGRAMS[name]
    if not program.exists():
        pytest.skip(f"{program} is missing: make test-programs")
    return program


def install_on_machines(cluster: Cluster, name: str) -> None:
    """Let each machine of `cluster` have this HAProxy whenever it boots."""
    program = require_program(name)

    class MachineWithProgram(cluster.machine_type):
        def boot(self) -> None:
            was_up = self.init is not None
            super().boot()
            if not was_up:
                routes.use_haproxy(self, program)

    if name != "system":
        cluster.machine_type = MachineWithProgram
