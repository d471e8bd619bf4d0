"""A diagnosis skips only the services that cannot get a problem while the store stays the same."""

import pytest
from msgspec.structs import replace

from common.model.service import ReplicatedJob, ServiceMode, UpdateStatus
from common.model.task import TaskState
from manager.diagnosis import service_problems
from tests.support import build
from tests.support.fakes.memory_proposer import memory_store


async def is_checked(service, nodes, state=TaskState.RUNNING):
    tasks = [build.task(service, slot=n, node=id, state=state) for n, id in enumerate(nodes, 1)]
    store, objects = memory_store(), [build.node("n1"), build.node("n2"), service, *tasks]
    await store.update(lambda tx: [tx.put(each) for each in objects])
    return bool(service_problems._services_to_check(store.view()))


@pytest.mark.parametrize(
    ("replicas", "nodes", "expected"),
    [
        (1, ["n1"], False),
        (2, ["n1", "n2"], False),
        (2, ["n1", "n1"], True),  # the reports of nodes decide whether one could move
        (2, ["n1"], True),
        (1, ["n1", "n2"], True),  # the time decides whether the scaling down is held
    ],
)
async def test_a_service_is_skipped_if_just_its_replicas_run_apart(replicas, nodes, expected):
    assert await is_checked(build.service(replicas=replicas), nodes) == expected


async def test_a_service_with_a_starting_task_is_checked():
    assert await is_checked(build.service(replicas=1), ["n1"], TaskState.STARTING)


async def test_an_update_is_checked():
    service = replace(build.service(replicas=1), update_status=UpdateStatus(state="updating"))
    assert await is_checked(service, ["n1"])


async def test_a_job_is_checked():
    service = build.service()
    mode = ServiceMode(replicated_job=ReplicatedJob(max_concurrent=1))
    assert await is_checked(replace(service, spec=replace(service.spec, mode=mode)), ["n1"])
