"""Checks that all gates for older releases are in one table, and that a node can reach each."""

import re

import pytest
from msgspec.structs import replace

from common.errors import Conflict
from common.model.node import EngineDescription, NodeDescription
from common.release_versions import FLOOR, is_older
from common.version import VERSION
from manager.store.node_version_checks import check_manager_releases, check_node_releases
from manager.store.release_gates import GATES, Gate
from manager.store.view import View
from tests.support import build
from tests.support.fakes.memory_proposer import memory_store
from tests.support.paths import ROOT

# The modules of the daemon that compare releases for another reason than one feature.
COMPARING_MODULES = {
    "manager/api/cluster.py": "says why an upgrade is not finalized",
    "manager/api/nodes.py": "promotes no node that is older than the cluster",
    "manager/cluster_upgrade.py": "finalizes an upgrade",
    "manager/diagnosis/connectivity_problems.py": "reports mixed releases",
    "manager/manager.py": "admits no manager that is older than the cluster",
    "manager/state_backups/restore.py": "refuses the backup of a later release",
    "manager/store/new_fields.py": "applies the table",
    "manager/store/node_version_checks.py": "applies the table",
    "manager/volume_rules/legacy_format.py": "converts stored data from below the floor",
    "worker/runtime/shim_version.py": "takes over the containers of earlier releases",
}


def test_no_gate_is_at_or_below_the_floor() -> None:
    unreachable = [name for name, gate in GATES.items() if not is_older(FLOOR, gate.release)]
    assert not unreachable, "delete these gates, and the code for their older side"


def test_the_daemon_has_no_gate_outside_the_table() -> None:
    comparing = {
        str(path.relative_to(ROOT))
        for package in ("manager", "node", "worker")
        for path in (ROOT / package).rglob("*.py")
        if re.search(r"\b(is_older|parse_release)\b", path.read_text())
    }
    assert comparing == COMPARING_MODULES.keys(), "use manager/store/release_gates.py"


@pytest.fixture
def feature(monkeypatch: pytest.MonkeyPatch) -> str:
    """Add a gate, because a release may have none."""
    monkeypatch.setitem(GATES, "pages", Gate(VERSION, "error pages"))
    return "pages"


async def view_with(*, cluster: str, worker: str) -> View:
    description = NodeDescription(hostname="w1", engine=EngineDescription(engine_version=worker))
    store = memory_store()
    await store.update(lambda tx: tx.put(build.cluster(release=cluster)))
    await store.update(lambda tx: tx.put(replace(build.node("w1"), description=description)))
    return store.view()


@pytest.mark.parametrize("check", [check_manager_releases, check_node_releases])
async def test_a_feature_waits_until_the_upgrade_is_finalized(feature: str, check) -> None:
    with pytest.raises(Conflict, match=f"error pages need release {VERSION} on all managers"):
        check(await view_with(cluster=FLOOR, worker=VERSION), feature)
    check(await view_with(cluster=VERSION, worker=VERSION), feature)


async def test_an_old_worker_holds_back_only_what_all_nodes_need(feature: str) -> None:
    view = await view_with(cluster=VERSION, worker=FLOOR)
    check_manager_releases(view, feature)
    with pytest.raises(Conflict, match=f"install release {VERSION} on w1"):
        check_node_releases(view, feature)
    check_node_releases(await view_with(cluster=VERSION, worker=""), feature)
