"""Tests which tasks end when their volume is drained."""

from msgspec.structs import replace

from common.model.node import Availability
from common.model.task import Task, TaskState, VolumeAttachment
from common.model.volume import PublishState, PublishStatus
from manager.orchestrator.volume_drain import VolumeEnforcer
from tests.support import build
from tests.support.fakes.memory_proposer import memory_store
from tests.support.simulation.loops import Loops


async def test_draining_a_volume_ends_only_its_running_tasks() -> None:
    store = memory_store()
    loops = Loops(store, VolumeEnforcer())
    has = (VolumeAttachment(id="volume-data", source="data", target="/1"),)
    status = PublishStatus(node_id="n1", state=PublishState.PUBLISHED)
    volume = build.volume(publish_status=(status,))
    tasks = [
        build.task(id="live", node="n1", state=TaskState.RUNNING, volumes=has),
        build.task(id="ended", node="n1", state=TaskState.FAILED, volumes=has),
        build.task(id="other", node="n1", state=TaskState.RUNNING),
        build.task(
            id="going", node="n1", state=TaskState.RUNNING, desired=TaskState.REMOVE, volumes=has
        ),
    ]
    await store.update(lambda tx: [tx.put(item) for item in (volume, *tasks)])
    await loops.settle()

    def stopped() -> list[str]:
        found = store.view().find(Task)
        return [task.id for task in found if task.desired_state is TaskState.SHUTDOWN]

    assert stopped() == []
    drained = replace(volume, spec=replace(volume.spec, availability=Availability.DRAIN))
    await store.update(lambda tx: tx.put(drained))
    await loops.settle()
    assert stopped() == ["live"]
    live = store.view().get(Task, "live")
    assert live is not None
    assert live.status.err == f"volume {volume.name} is drained"
