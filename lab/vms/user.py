"""Asks a virtual machine's daemon what a user would ask, from this computer."""

import os
import shlex
import subprocess
import sys
import textwrap
from typing import Any

import click

from lab.machine import Machine
from lab.namespaces import LabError
from lab.vm.vm_image import PROJECT


def shoal(machine: Machine, *words: str) -> str:
    """Run `shoal`. Print its output with its warnings, and return that. Raises LabError."""
    click.echo(f"{machine.name}# shoal {shlex.join(words)}")
    done = subprocess.run(
        [sys.executable, "-m", "cli.main", *words],
        cwd=PROJECT,
        env=os.environ | {"SHOAL_HOST": machine.host},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    click.echo(textwrap.indent(done.stdout.rstrip(), "    "))
    if done.returncode:
        raise LabError(f"shoal {shlex.join(words)} failed")
    return done.stdout


def problems(machine: Machine) -> list[dict[str, Any]]:
    """Return what `shoal why` would show. Raises LabError."""
    found: list[dict[str, Any]] = machine.api.get("/shoal/problems")
    return found
