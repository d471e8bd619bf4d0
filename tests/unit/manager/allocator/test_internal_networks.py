"""Tests the marks that tasks get for their internal networks."""

import pytest
from msgspec.structs import replace

from common.model.service import EndpointSpec
from common.model.task import TaskState
from manager.specs.outdated_tasks import is_task_outdated
from tests.support import build
from tests.unit.manager.allocator.world import World


@pytest.mark.parametrize(("internal", "dirty"), [("ab", True), ("a", False)])
async def test_removing_the_last_port_replaces_tasks_with_only_internal_networks(
    internal: str, dirty: bool
) -> None:
    world = World()
    await world.put(build.cluster())
    for name in "ab":
        network = build.network(name, id=name)
        await world.put(replace(network, spec=replace(network.spec, internal=name in internal)))
    service = build.service(networks=("a", "b"), ports=(build.port(80, 8080),))
    await world.put(service, build.task(service, id="t"))
    task = replace(world.task("t"), spec_version=None)
    assert task.status.state is TaskState.PENDING
    assert not is_task_outdated(service, task, None)
    closed = replace(service, spec=replace(service.spec, endpoint_spec=EndpointSpec()))
    assert is_task_outdated(closed, task, None) is dirty
    assert not is_task_outdated(closed, replace(task, ports=()), None)
