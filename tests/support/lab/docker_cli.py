"""Runs the unmodified docker command against a lab machine."""

import os
import subprocess
from pathlib import Path

import pytest

from lab.machine import Machine
from tests.support.paths import ROOT

CLIENTS = [path for path in ("/usr/bin/docker", "/usr/local/bin/docker") if Path(path).exists()]
# tests/support/install/newest_docker.sh installs this docker command, and its plugins beside it.
NEWEST = ROOT / ".venv/newest-docker/docker"
NEWEST_PLUGINS = NEWEST.with_name("cli-plugins")


def newest() -> str:
    """Return the path of the newest docker command. Skips the test if it is not installed."""
    if not NEWEST.exists():
        pytest.skip(
            "the newest docker command is not installed: tests/support/install/newest_docker.sh"
        )
    return str(NEWEST)


class Docker:
    """The docker command with DOCKER_HOST set to a lab machine."""

    def __init__(self, program: str, machine: Machine, home: Path) -> None:
        self.program = program
        self.machine = machine
        self.env = {
            "PATH": os.environ["PATH"],
            "HOME": str(home),
            "DOCKER_HOST": machine.host,
            "DOCKER_CLI_HINTS": "false",
        }
        plugins = home / ".docker/cli-plugins"
        if program == str(NEWEST) and not plugins.exists():
            plugins.parent.mkdir(parents=True, exist_ok=True)
            plugins.symlink_to(NEWEST_PLUGINS)

    def run(self, *arguments: str, data: bytes | None = None) -> subprocess.CompletedProcess[str]:
        done = subprocess.run(
            [self.program, *arguments],
            env=self.env,
            input=data,
            capture_output=True,
            timeout=120,
            check=False,
        )
        return subprocess.CompletedProcess(
            done.args, done.returncode, done.stdout.decode(), done.stderr.decode()
        )

    def __call__(self, *arguments: str, data: bytes | None = None) -> str:
        done = self.run(*arguments, data=data)
        assert done.returncode == 0, f"docker {' '.join(arguments)}: {done.stderr}{done.stdout}"
        return done.stdout.strip()

    def refused(self, *arguments: str) -> str:
        """Run a command that must fail, and return its error, which must be one line."""
        done = self.run(*arguments)
        assert done.returncode != 0, done.stdout
        assert "Traceback" not in done.stderr
        return done.stderr

    def start(self, *arguments: str) -> "subprocess.Popen[str]":
        """Start a command without waiting for it. The caller must end it."""
        return subprocess.Popen(
            [self.program, *arguments],
            env=self.env,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
