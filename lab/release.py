"""Gets the code of other releases from git, and installs it on machines of the lab."""

import io
import os
import subprocess
import tarfile
from pathlib import Path

from common import linux_calls, release_commits
from lab.machine import Machine
from lab.namespaces import LabError

PRESENT = Path(__file__).resolve().parents[1]  # the directory with the current code
COMMITS = release_commits.COMMITS
LAST = list(COMMITS)[-1]  # the only release whose managers have to work with the current code
_PACKAGES = ("common", "manager", "node", "worker")  # the Python packages that a daemon needs
_ADD_CALLS = """
import signal
signal.pidfd_send_signal = pidfd_send_signal
for name in ("MFD_CLOEXEC", "P_PIDFD", "copy_file_range", "memfd_create", "pidfd_open"):
    setattr(os, name, globals()[name])
os.pidfd_open = lambda pid, flags=0: pidfd_open(pid)  # asyncio passes flags
"""


def extract(version: str, directory: Path) -> Path:
    """Write the daemon and the command of a release to `directory`, unless it exists. Return it.

    Raises LabError if git does not have the release, for example in a shallow clone.
    """
    if directory.exists():
        return directory
    commit = COMMITS[version]
    command = ["git", "-C", str(PRESENT), "archive", commit, "cli", *_PACKAGES]
    done = subprocess.run(command, capture_output=True, check=False)
    if done.returncode != 0:
        reason = done.stderr.decode(errors="replace").strip()
        raise LabError(
            f"git has no commit {commit[:7]} (release {version}); in a shallow clone, get it with "
            f"`git fetch --unshallow`: {reason}"
        )
    with tarfile.open(fileobj=io.BytesIO(done.stdout)) as archive:
        # Debian 12's Python 3.11.2 has no filters, and newer ones warn without one.
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(directory)
    add_linux_calls(directory)
    return directory


def add_linux_calls(code: Path) -> None:
    """Let the older `code` run with this Python, even if that lacks system calls.

    Up to 0.8.0, releases take them from `os` and `signal`.
    """
    if hasattr(os, "pidfd_open") or (code / "common/linux_calls.py").exists():
        return
    calls = Path(linux_calls.__file__).read_text()
    starts = (code / package / "__init__.py" for package in ("common", "worker"))
    for start in filter(Path.exists, starts):
        start.with_name("linux_calls.py").write_text(calls + _ADD_CALLS)
        with start.open("a") as file:
            file.write(f"import {start.parent.name}.linux_calls\n")


def install(machine: Machine, code: Path) -> Path:
    """Install the release in `code` on `machine`. Return its daemon's working directory.

    A running daemon continues, but its files are replaced, as with `pip install --upgrade`.
    """
    directory = machine.directory / "code"
    directory.mkdir(parents=True, exist_ok=True)
    for package in _PACKAGES:
        new = directory / f"{package}.new"
        new.symlink_to(code / package)
        os.replace(new, directory / package)
    return directory
