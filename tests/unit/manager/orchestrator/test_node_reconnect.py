"""Tests whether a node that returns during an update keeps its old task."""

import asyncio

import pytest
from msgspec.structs import replace

from common.model.node import NodeState, NodeStatus
from common.model.service import Revision, UpdateStatus
from common.model.task import Task, TaskState
from manager.orchestrator.node_reconnect import keep_unreplaced_tasks
from manager.specs import revisions
from tests.support import build
from tests.support.fakes.memory_proposer import LoopClock, memory_store

PENDING = {"state": TaskState.PENDING}
BOOTING = {"state": TaskState.STARTING, "node": "n2"}
CRASHED = {"state": TaskState.FAILED, "node": "n2", "desired": TaskState.SHUTDOWN}
WITHDRAWN = CRASHED | {"state": TaskState.SHUTDOWN}


@pytest.mark.parametrize(
    ("earlier", "later", "boot_id", "stays"),
    [
        pytest.param([], [PENDING], "", True, id="the successor has no node"),
        pytest.param([CRASHED], [PENDING], "", True, id="an older task had crashed"),
        pytest.param([], [WITHDRAWN, PENDING], "", True, id="an attempt was withdrawn"),
        pytest.param([], [BOOTING], "", False, id="the successor boots"),
        pytest.param([], [CRASHED, PENDING], "", False, id="an attempt has failed"),
        pytest.param([], [PENDING], "another", False, id="the node has rebooted"),
    ],
)
async def test_the_old_task_stays_if_the_update_loses_nothing(
    monkeypatch, earlier, later, boot_id, stays
):
    now, store = LoopClock().now(), memory_store()
    before = build.service(image="web:1")
    proven = (Revision(number=1, at=now, cause="create"), before.spec)
    monkeypatch.setattr(revisions, "last_proven", lambda _: proven)
    service = replace(
        build.service(image="web:2", spec_version=2),
        previous_spec=before.spec,
        update_status=UpdateStatus(state="updating", started_at=now),
    )
    status = NodeStatus(state=NodeState.DOWN, down_since=now, awaited_until=now)
    node = replace(build.node("n1"), status=status, boot_id=boot_id)
    old = build.task(before, id="old", node=node, state=TaskState.RUNNING)
    tasks = [
        *(build.task(before, id=f"earlier-{n}", **task) for n, task in enumerate(earlier)),
        replace(old, desired_state=TaskState.SHUTDOWN),
        *(build.task(service, id=f"later-{n}", **task) for n, task in enumerate(later)),
    ]
    for stored in (node, service, *tasks):
        await store.update(lambda tx, stored=stored: tx.put(stored))
        await asyncio.sleep(1)

    await store.update(lambda tx: keep_unreplaced_tasks(tx, node))
    wanted = [task.id for task in store.view().find(Task) if task.desired_state.to_run]
    assert wanted == ["old" if stays else tasks[-1].id]
