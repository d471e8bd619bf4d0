"""Runs a test of `backup_node` with the machine's restic, and again with the newest one."""

import pytest

from common.host import restic
from tests.support.lab.matrices import split_cases
from tests.support.paths import ROOT
from worker.backups import restic_container

NEWEST = ROOT / ".venv/newest-restic"


@pytest.fixture(params=split_cases(["installed", "newest"], in_ci=["newest"]))
def each_restic(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "installed":
        return
    if not (NEWEST / "restic").exists():
        pytest.skip("the newest restic is not installed: tests/support/install/newest_restic.sh")
    monkeypatch.setattr(restic, "PATH", f"{NEWEST}:{restic.PATH}")
    monkeypatch.setattr(restic_container, "_SYSTEM", (*restic_container._SYSTEM, str(NEWEST)))
