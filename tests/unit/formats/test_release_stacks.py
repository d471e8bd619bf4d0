"""Checks that this code can read stopped, removed and partly deployed stacks of each release.

`tests/support/formats/release_stacks.py` created the data.
"""

from pathlib import Path

import pytest

from common.model.deployment import Deployment
from common.model.network import Network
from common.model.service import Service
from common.model.stack import Stack
from common.model.stack_inputs import StackInputs, value_mark
from common.model.task import Task, TaskState
from manager.deployments import contents
from manager.inspection.inspect_stack import inspect_stack
from manager.store.store import View
from tests.unit.formats.release_files import RELEASES, opened_engine, stored_objects, unpack
from worker.volumes.image_files.image_file_sync import ImageFiles

pytestmark = pytest.mark.real_time  # files are read in threads


@pytest.fixture(params=RELEASES[7:], ids=lambda path: path.name)
def state(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    unpack(request.param / "stacks.tar.xz", tmp_path)
    return tmp_path / "state"


@pytest.fixture
async def view(state: Path) -> View:
    return await stored_objects(state)


def service_and_tasks(view: View, name: str) -> tuple[Service, list[Task]]:
    [service] = view.find(Service, name=name)
    tasks = view.find(Task, service_id=service.id)
    return service, sorted(tasks, key=lambda task: task.created_at)


def history(view: View, stack: str) -> list[Deployment]:
    found = (one for one in view.find(Deployment) if one.stack == stack)
    return sorted(found, key=lambda one: one.number)


def color(inputs: StackInputs) -> tuple[str, bool]:
    [variable] = [variable for file in inputs.files for variable in file.variables]
    return variable.text, variable.is_pinned


def container_id(task: Task) -> str:
    return task.status.container_status.container_id


async def test_a_stopped_stack_keeps_its_tasks_and_a_stored_change(view: View) -> None:
    app, tasks = service_and_tasks(view, "stopped_app")
    assert app.stopped_at is not None
    assert app.spec.task_template.container_spec.env == ("COLOR=red",)
    assert [(task.status.state, task.was_stopped, task.resumes) for task in tasks] == [
        (TaskState.SHUTDOWN, True, False),
        (TaskState.SHUTDOWN, True, True),
    ]
    starts = [{step.starts for step in one.steps} for one in history(view, "stopped")]
    assert starts == [{False}, {True}, {False}]


async def test_a_stopped_container_keeps_its_files(view, state, monkeypatch) -> None:
    _, tasks = service_and_tasks(view, "stopped_db")
    async with opened_engine(state, monkeypatch) as engine:
        container = engine.find(container_id(tasks[-1]))
        assert container.state == "exited"
    assert (state / "containers" / container.id / "upper/note").read_text() == "a note"


async def test_a_removed_stack_keeps_its_variables_and_its_history(view: View) -> None:
    [stack] = [stack for stack in view.find(Stack) if stack.leftover]
    assert color(stack.leftover.inputs) == ("red", True)
    assert stack.leftover.inputs.overruled == {"COLOR": (value_mark("blue"),)}
    deployments = history(view, "removed")
    assert [(one.is_suspended, one.readers) for one in deployments] == 2 * [(True, ("user:root",))]
    specs = [contents.rollback_spec(view, one).services[0] for one in deployments]
    variables = [spec.task_template.container_spec.env for spec in specs]
    assert variables == [("COLOR=blue",), ("COLOR=red",)]


async def test_a_partial_deployment_keeps_what_it_has_left_out(view: View) -> None:
    _, partial = history(view, "partial")
    assert [step.name for step in partial.steps] == ["partial_web"]
    assert [step.name for step in partial.left_out] == ["partial_worker"]
    specs = contents.rollback_spec(view, partial).services
    assert {spec.name: spec.task_template.container_spec.env for spec in specs} == {
        "partial_web": ("COLOR=red",),
        "partial_worker": ("COLOR=blue",),
    }
    [stack] = view.find(Stack, name="partial")
    [held] = stack.inputs.held
    assert (held.service, held.name, held.text) == ("worker", "COLOR", "blue")
    assert color(stack.inputs) == ("red", False)


async def test_a_sidecar_is_in_the_network_of_its_owner(view, state, monkeypatch) -> None:
    _, [owner] = service_and_tasks(view, "tunnel_vpn")
    service, [sidecar] = service_and_tasks(view, "tunnel_app")
    assert service.spec.task_template.container_spec.network_of == "vpn"
    assert sidecar.network_task_id == owner.id
    async with opened_engine(state, monkeypatch) as engine:
        record = engine.find(container_id(sidecar)).record
    assert record.network_mode == f"container:{container_id(owner)}"


async def test_a_container_name_belongs_to_its_stack(view: View) -> None:
    [network] = view.find(Network, name="front")
    assert network.container_names == {"tunnel-end": "tunnel"}


@pytest.mark.parametrize(("name", "is_written"), [("unwritten", False), ("written", True)])
async def test_leader_and_node_know_whether_a_volume_is_written(view, state, name, is_written):
    service, tasks = service_and_tasks(view, f"pages_{name}")
    [volume] = service.anonymous_volumes
    assert volume.is_unwritten is not is_written
    assert tasks[-1].status.unwritten_volumes == (() if is_written else ("/www",))
    files = ImageFiles(state / "volumes" / volume.name / "_data")
    assert files.record.follows_image
    assert files.is_written((), set()) is is_written


async def test_a_deployment_names_the_volume_that_it_has_renewed(view: View) -> None:
    [step] = history(view, "pages")[-1].steps
    assert [volume.name for volume in step.renewed_volumes] == ["pages_written-www"]


@pytest.mark.parametrize("stack", ["stopped", "partial", "tunnel", "pages"])
async def test_the_stack_can_be_inspected(view: View, stack: str) -> None:
    services = {one.spec.name for one in view.find(Service) if one.spec.name.startswith(stack)}
    assert {row["Service"] for row in inspect_stack(view, view, stack, {})} >= services
