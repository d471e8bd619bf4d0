"""Runs each test that has a local proxy with both versions of HAProxy."""

from pathlib import Path

import pytest

from tests.support.lab.haproxy_versions import require_program
from tests.support.local_proxy import PROGRAMS


@pytest.fixture(params=PROGRAMS)
def haproxy(request: pytest.FixtureRequest) -> Path:
    """Return the program. `-k system` or `-k 3.0` chooses one."""
    return require_program(request.param)
