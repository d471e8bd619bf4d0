"""Installs the code of a shim into a directory: that of an earlier release, or today's."""

import shutil
from pathlib import Path

import pytest

from lab import release
from lab.namespaces import LabError

_PACKAGES = ("common", "worker")  # the packages that the shim needs


def install(version: str, directory: Path) -> None:
    """Install a release into the new `directory`. Skip the test if git lacks the release."""
    try:
        release.extract(version, directory)
    except (LabError, FileNotFoundError) as error:  # git may not be installed
        pytest.skip(str(error))


def copy(directory: Path) -> None:
    """Copy today's packages into `directory`."""
    for name in _PACKAGES:  # the copy includes Python's compiled files
        shutil.copytree(release.PRESENT / name, directory / name)


def upgrade(directory: Path) -> None:
    """Replace the packages in `directory` by today's, like an upgrade with pip."""
    for name in _PACKAGES:
        shutil.rmtree(directory / name)
    copy(directory)
