"""Lets the compatibility tests use the clusters of the integration tests."""

import pytest

from tests.integration.conftest import cluster, lab_allowed
from tests.support.lab.docker_cli import CLIENTS, newest

__all__ = ["cluster", "lab_allowed"]


@pytest.fixture(scope="session")
def debian(lab_allowed: None) -> str:
    """Return the path of the docker command in Debian's package."""
    return _program(CLIENTS[0] if CLIENTS else None)


@pytest.fixture(scope="module", params=["debian", "newest"])
def program(request: pytest.FixtureRequest, debian: str) -> str:
    """Return the path of Debian's docker command, and then that of the newest one."""
    return debian if request.param == "debian" else newest()


def _program(path: str | None) -> str:
    if path is None:
        pytest.skip("the docker command is not installed")
    return path
