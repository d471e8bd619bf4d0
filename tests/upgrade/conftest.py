"""Starts clusters whose machines run the released code or the present one."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab import leaks, release
from lab.cluster import Cluster
from lab.namespaces import LabError
from lab.upgrade import Upgrade
from tests.integration.conftest import lab_allowed, network_differences

__all__ = ["lab_allowed"]


@pytest.fixture(scope="session")
def releases(lab_allowed: None, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory with the code of the last release. Skips the tests if git lacks it."""
    directory = tmp_path_factory.mktemp("releases")
    try:
        release.extract(release.LAST, directory / release.LAST)
    except LabError as error:
        pytest.skip(str(error))
    return directory


@pytest.fixture
def upgrade(releases: Path, request: pytest.FixtureRequest) -> Iterator[Upgrade]:
    """Return the upgrade steps for a cluster without machines.

    Nothing of it may remain at the end.
    """
    prefix = f"t{os.getpid()}-upgrade"
    before = leaks.snapshot(prefix)
    cluster = Cluster(prefix)
    try:
        yield Upgrade(cluster, releases)
        differences = [
            line for machine in cluster.machines for line in network_differences(machine)
        ]
    finally:
        if request.session.testsfailed:
            for machine in cluster.machines:
                print(f"--- {machine.name}\n{machine.log_tail(60)}")  # noqa: T201
        cluster.down()
    assert differences == []
    assert leaks.difference(before, leaks.snapshot(prefix)) == []
