"""Runs each test that has a local proxy with both versions of HAProxy."""

import os
from pathlib import Path

import pytest

from tests.support.local_proxy import PROGRAMS


@pytest.fixture(params=PROGRAMS)
def haproxy(request: pytest.FixtureRequest) -> Path:
    """Return the program. `-k system` or `-k 3.0` chooses one."""
    program = PROGRAMS[request.param]
    if not program.exists():
        give_up = pytest.fail if os.environ.get("CI") else pytest.skip
        give_up(f"{program} is missing: make test-programs")
    return program
