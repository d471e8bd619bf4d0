"""Tests the registry credentials of services: which nodes get them, and which ones are used."""

import json

import pytest

from common.errors import Invalid
from common.model.image import RegistryAuth
from common.model.service import Service, ServiceSpec
from common.model.task import ContainerSpec, TaskState
from common.protocol.dispatcher import Assign
from manager.dispatcher.assignments.assignments import Assignments
from manager.queries import pull_credentials
from manager.routes.route_table import RouteTable
from manager.specs.outdated_tasks import is_task_outdated
from node.api.cluster.services import _service_json
from tests.support import build
from tests.support.simulation.assignments import load
from tests.unit.manager.api.conftest import World
from worker.agent.task_secrets import TaskSecrets

OLD, NEW = (RegistryAuth(username="me", password=word) for word in ("old-word", "new-word"))


def spec(image: str) -> ServiceSpec:
    return build.service("web", container_spec=ContainerSpec(image=image)).spec


def auth_of(service: Service) -> RegistryAuth | None:
    return pull_credentials.find(service, service.spec.task_template)


async def test_new_registry_credentials_replace_no_task(world: World) -> None:
    """Requests that show the service do not return its credentials."""
    made = await world.api.services.create(spec("r.io/web:1"), OLD)
    task = build.task(made, node="n1", state=TaskState.RUNNING)
    after = await world.api.services.update(made.id, made.version.index, made.spec, auth=NEW)
    assert auth_of(after) == NEW
    assert (after.spec_version, after.update_status) == (made.spec_version, None)
    assert not is_task_outdated(after, task, None)
    told = json.dumps(_service_json(after)) + repr(after)
    assert "-word" not in told
    assert len(world.api.services.history(made.id)) == 1


async def test_a_rollback_keeps_the_newest_registry_credentials(world: World) -> None:
    """The credentials from the time of the earlier spec may have expired."""
    services = world.api.services
    made = await services.create(spec("r.io/web:1"), OLD)
    second = await services.update(made.id, made.version.index, spec("r.io/web:2"), auth=NEW)
    back = await services.update(second.id, second.version.index, second.spec, "previous")
    assert (back.spec.task_template, auth_of(back)) == (made.spec.task_template, NEW)
    other = await services.update(back.id, back.version.index, spec("r.io/other:1"))
    assert auth_of(other) == NEW, "as Docker: the spec's go on where none come"
    away = await services.update(other.id, other.version.index, spec("evil.io/web:1"))
    assert auth_of(away) is None, "another registry must not learn them"
    gone = await services.update(
        away.id, away.version.index, spec("r.io/web:1"), auth=RegistryAuth()
    )
    assert auth_of(gone) is None


async def test_an_update_can_use_the_credentials_of_the_previous_spec(world: World) -> None:
    services = world.api.services
    made = await services.create(spec("r.io/a:1"), OLD)
    with pytest.raises(Invalid, match="does not have a previous spec"):
        await services.update(
            made.id, made.version.index, spec("r.io/b:1"), auth_from="previous-spec"
        )
    with pytest.raises(Invalid, match="use spec or previous-spec"):
        await services.update(made.id, made.version.index, made.spec, auth_from="thin air")
    second = await services.update(made.id, made.version.index, spec("r.io/b:1"), auth=NEW)
    third = await services.update(
        second.id, second.version.index, spec("r.io/c:1"), auth_from="previous-spec"
    )
    assert auth_of(third) == OLD


def test_only_nodes_that_must_pull_an_image_get_its_credentials() -> None:
    service = pull_credentials.with_credentials(build.service("web"), OLD)
    waiting, running = (
        build.task(service, id=id, slot=slot, node="n1", state=state)
        for id, slot, state in (("t1", 1, TaskState.PREPARING), ("t2", 2, TaskState.RUNNING))
    )
    found = Assignments(RouteTable)
    load(found, [build.node("n1"), build.node("n2")], [], [service], [waiting, running])
    found.flush()
    first = found.subscribe_node("n1")
    assert first.credentials == {"t1": OLD}
    assert found.subscribe_node("n2").credentials == {}

    files = TaskSecrets()
    files.apply_assignment(first, first.tasks)
    assert files.registry_auth(waiting) == OLD
    found.observe(pull_credentials.with_credentials(service, NEW), removed=False)
    (increment,) = found.flush().increments.values()
    assert [task.id for task in increment.tasks] == ["t1"]
    files.apply_assignment(increment, first.tasks)
    assert files.registry_auth(waiting) == NEW
    files.apply_assignment(Assign(sequence=3), ())
    assert files.registry_auth(waiting) is None
