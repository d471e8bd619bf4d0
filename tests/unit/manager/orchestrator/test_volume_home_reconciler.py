"""Tests which changes of a task make the leader look at the records of volumes again."""

import pytest
from msgspec.structs import replace

from common.model.mounts import Mount
from common.model.task import ContainerSpec, Task, TaskState
from manager.orchestrator.volume_home_reconciler import VolumeHomeReconciler
from tests.support import build
from tests.support.fakes.memory_proposer import memory_store

VOLUME = Mount(type="volume", source="data", target="/data")
BIND = Mount(type="bind", source="/srv/data", target="/data")
RUNNING, SHUTDOWN = TaskState.RUNNING, TaskState.SHUTDOWN


@pytest.mark.parametrize(
    ("mounts", "slot", "before", "after", "has_work"),
    [
        pytest.param([VOLUME], 1, RUNNING, SHUTDOWN, True, id="a volume"),
        pytest.param([BIND], 1, RUNNING, SHUTDOWN, True, id="a directory"),
        pytest.param([], 1, RUNNING, SHUTDOWN, False, id="no mount"),
        pytest.param([replace(BIND, read_only=True)], 1, RUNNING, SHUTDOWN, False, id="read-only"),
        pytest.param([VOLUME], 0, RUNNING, SHUTDOWN, False, id="a global task"),
        pytest.param([VOLUME], 1, TaskState.READY, RUNNING, False, id="told to start"),
        pytest.param([VOLUME], 1, SHUTDOWN, TaskState.REMOVE, False, id="given up earlier"),
    ],
)
async def test_only_giving_up_a_replica_with_data_causes_a_pass(
    mounts, slot, before, after, has_work
):
    container = ContainerSpec(image="db:1", mounts=tuple(mounts))
    service = build.service(global_=not slot, container_spec=container)
    task = build.task(service, slot=slot, node="n1", state=TaskState.READY, desired=before)
    store, reconciler = memory_store(), VolumeHomeReconciler()
    await store.update(lambda tx: [tx.put(each) for each in (build.node("n1"), service, task)])
    with store.watch(kinds=reconciler.kinds) as watcher:
        await store.update(lambda tx: tx.put(replace(tx.get(Task, task.id), desired_state=after)))
        [event] = watcher.take_events()
    reconciler.on_event(event)
    assert reconciler.is_dirty is has_work
