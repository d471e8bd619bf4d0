"""Runs each test that has a local proxy with both versions of HAProxy; CI runs one."""

from pathlib import Path

import pytest

from tests.support.lab.haproxy_versions import require_program
from tests.support.lab.matrices import split_cases
from tests.support.local_proxy import PROGRAMS


@pytest.fixture(params=split_cases(PROGRAMS, in_ci=["3.0"]))
def haproxy(request: pytest.FixtureRequest) -> Path:
    """Return the program. `-k system` or `-k 3.0` chooses one."""
    return require_program(request.param)
