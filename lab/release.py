"""Gets the code of other releases from git, and installs it on machines of the lab."""

import io
import os
import subprocess
import tarfile
from pathlib import Path

from lab.machine import Machine
from lab.namespaces import LabError

PRESENT = Path(__file__).resolve().parents[1]  # the directory with the current code
COMMITS = {
    "0.1.0": "5dd9990d05481a1641f4b9ad7d3ac57480685454",
    "0.2.0": "2d99656c274e87a66da7c5843631400dfe215ffc",
    "0.3.0": "9a0b1bb7ee6195c659cfee68183a2959dcd86e25",
    "0.4.0": "f8d3bb660c81ea9def8ac48951d71b66b3b86197",
    "0.5.0": "bee124d0ceef4b6c10388cad4d9efb9179922d03",
    "0.6.0": "6d2ac708fb48438b6873fd181fe2ffc484f6917f",
}
LAST = list(COMMITS)[-1]  # the only release that has to work in a cluster with the current code
_PACKAGES = ("common", "manager", "node", "worker")  # the Python packages that a daemon needs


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
    return directory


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
