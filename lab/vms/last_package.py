"""Builds the Debian package of the last release from its commit, for the upgrade of `make vms`."""

import subprocess
import sys
import tempfile
from pathlib import Path

import click

from lab.namespaces import LabError
from lab.release import COMMITS, LAST
from lab.vm.vm_image import PROJECT

# Arguments: the project, the commit, Python, the architecture. The release builds itself.
_BUILD = """
git -C "$1" archive --output "$PWD/code.tar" "$2"
tar -xf code.tar
"$3" -E -m package.build_deb --fast --arch "$4" --output built
"""


def last_package(arch: str) -> Path:
    """Return the package, which is kept in build/. Raises LabError."""
    package = PROJECT / f"build/released/shoal_{LAST}_{arch}.deb"
    if package.exists():
        return package
    click.echo(f"Building the package of {LAST}.")
    package.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=package.parent) as work:
        command = ["sh", "-ec", _BUILD, "sh", str(PROJECT), COMMITS[LAST], sys.executable, arch]
        done = subprocess.run(command, cwd=work, capture_output=True, text=True, check=False)
        if done.returncode:
            raise LabError(f"the package of {LAST} was not built: {done.stderr.strip()}")
        Path(work, "built", package.name).rename(package)
    return package
