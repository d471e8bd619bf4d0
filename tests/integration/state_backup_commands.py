"""Commands for the tests that back up and restore the state of a lab cluster."""

import subprocess
import sys
from pathlib import Path
from typing import Any

from lab.machine import Machine


def shoal(machine: Machine, *words: str, check: bool = True) -> subprocess.CompletedProcess[bytes]:
    """Run `shoal` against the daemon of `machine`."""
    command = [str(Path(sys.executable).parent / "shoal"), "--host", machine.host, *words]
    return subprocess.run(command, capture_output=True, timeout=60, check=check)


def running_tasks(machine: Machine) -> list[dict[str, Any]]:
    tasks = machine.api.get("/tasks", filters={"service": ["web"], "desired-state": ["running"]})
    return [task for task in tasks if task["Status"]["State"] == "running"]
