import pytest
from msgspec.structs import replace

from common.model.node import Node, VolumeInventory
from tests.support import build
from tests.support.team import running_team
from tests.unit.manager.inspection.project import Project


@pytest.fixture
def project(tmp_path, monkeypatch):
    with running_team(tmp_path, monkeypatch) as team:
        team.update(lambda tx: [tx.put(build.node(name)) for name in ("m1", "m2")])
        team.change(Node, lambda node: replace(node, volumes=VolumeInventory()))
        yield Project(team, monkeypatch)
