"""Runs `shoal` on a lab machine, and finds out where volumes and their services are."""

import subprocess
import sys


def shoal(machine, *arguments, is_refused=False):
    """Run `shoal` as a user of `machine` would. Return its output and error output."""
    done = subprocess.run(
        [sys.executable, "-m", "cli.main", *arguments],
        env=machine.shell_environment(),
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert (done.returncode != 0) == is_refused, done.stdout + done.stderr
    return done.stdout + done.stderr


def volume(machine, name="data"):
    return machine.state_dir / "volumes" / name / "_data"


def runs_on(manager, service="db"):
    """Return the hostnames of the nodes where the service runs."""
    names = {node["ID"]: node["Description"]["Hostname"] for node in manager.api.get("/nodes")}
    tasks = manager.api.get("/tasks", filters={"service": [service], "desired-state": ["running"]})
    return [names[t["NodeID"]] for t in tasks if t["Status"]["State"] == "running"]
