"""Tests which tasks end when their node has changed."""

import pytest
from msgspec.structs import replace

from common import generic_resources
from common.model.extension_labels import REPLICATED
from common.model.node import Availability, Node
from common.model.service import UpdateStatus
from common.model.task import ResourceRequirements, Resources, Task, TaskState
from manager.orchestrator.constraint_enforcer import ConstraintEnforcer, tasks_to_evict
from tests.support import build
from tests.support.fakes.memory_proposer import memory_store
from tests.support.simulation.loops import Loops


def node_with(*lines: str) -> Node:
    node = build.node("n1")
    resources = replace(
        node.description.resources, generic_resources=generic_resources.parse(lines)
    )
    return replace(node, description=replace(node.description, resources=resources))


def task_with(id: str, resource: generic_resources.GenericResource) -> Task:
    wanted = Resources(generic_resources=(generic_resources.discrete_resource("any", 1),))
    spec = replace(build.task_spec(), resources=ResourceRequirements(reservations=wanted))
    return build.task(
        id=id,
        node="n1",
        state=TaskState.RUNNING,
        spec=spec,
        assigned_generic_resources=(resource,),
    )


def test_tasks_end_if_their_node_lacks_their_generic_resources() -> None:
    """If a named resource is gone, the task that has it ends.

    If a node has less of a counted resource than before, its newest tasks end.
    """
    tasks = [
        task_with("a", generic_resources.named_resource("gpu", "A")),
        task_with("b", generic_resources.named_resource("gpu", "B")),
        task_with("c", generic_resources.discrete_resource("ssd", 2)),
        task_with("d", generic_resources.discrete_resource("ssd", 1)),
    ]

    def gone(node: Node) -> list[str]:
        return [task.id for task in tasks_to_evict(node, tasks, lambda _: None)]

    assert gone(node_with("gpu=A", "gpu=B", "ssd=3")) == []
    assert gone(node_with("gpu=B", "gpu=C", "ssd=2")) == ["a", "d"]
    assert gone(node_with()) == ["a", "b", "c", "d"]


async def test_a_task_that_must_leave_its_node_shows_the_reason() -> None:
    """The words are those of Docker Swarm."""
    store = memory_store()
    service = build.service(constraints=["node.labels.disk == ssd"])
    task = build.task(service, node="n1", state=TaskState.RUNNING)
    await store.update(lambda tx: [tx.put(each) for each in (build.node("n1"), service, task)])
    await Loops(store, ConstraintEnforcer()).settle()
    gone = store.view().get(Task, task.id)
    assert gone is not None
    assert gone.desired_state is TaskState.SHUTDOWN
    assert gone.status.err == "assigned node no longer meets constraints"
    await store.close()


async def test_a_constraint_that_is_added_during_an_update_is_left_to_the_next_update() -> None:
    store = memory_store()
    service = replace(build.service(), update_status=UpdateStatus(state="updating"))
    task = build.task(service, node="n1", state=TaskState.RUNNING)
    await store.update(lambda tx: [tx.put(each) for each in (build.node("n1"), service, task)])
    loops = Loops(store, ConstraintEnforcer())
    await loops.settle()
    changed = build.service(constraints=["node.id == n2"], spec_version=2)
    await store.update(lambda tx: tx.put(changed))
    await loops.settle()
    assert [one.desired_state for one in store.view().all(Task)] == [TaskState.RUNNING]
    await store.close()


async def test_a_paused_node_keeps_its_tasks_until_it_is_active_again() -> None:
    store, node = memory_store(), build.node("n1")
    paused = replace(node, spec=replace(node.spec, availability=Availability.PAUSE))
    service = build.service(constraints=["node.labels.disk == ssd"])
    task = build.task(service, node="n1", state=TaskState.RUNNING)
    await store.update(lambda tx: [tx.put(each) for each in (paused, service, task)])
    loops = Loops(store, ConstraintEnforcer())
    await loops.settle()
    assert [one.desired_state for one in store.view().all(Task)] == [TaskState.RUNNING]
    await store.update(lambda tx: tx.put(node))
    await loops.settle()
    assert [one.desired_state for one in store.view().all(Task)] == [TaskState.SHUTDOWN]
    await store.close()


@pytest.mark.parametrize(
    ("settings", "fields", "other_disk", "stays"),
    [
        pytest.param({}, {}, "ssd", True, id="another node suits it"),
        pytest.param({}, {}, "hdd", False, id="none does"),
        pytest.param({}, {"state": TaskState.STARTING}, "ssd", False, id="it does not serve yet"),
        pytest.param({}, {"network_task_id": "owner"}, "ssd", False, id="it is a sidecar"),
        pytest.param({"global_": True}, {"slot": 0}, "ssd", True, id="it is global"),
        pytest.param({"labels": {REPLICATED: "db"}}, {}, "ssd", False, id="it is in a group"),
    ],
)
async def test_a_task_stays_for_its_successor_only_if_it_can_hand_over(
    settings, fields, other_disk, stays
) -> None:
    store = memory_store()
    nodes = build.node("n1"), build.node("n2", labels={"disk": other_disk})
    service = build.service(constraints=["node.labels.disk == ssd"], **settings)
    task = build.task(service, node="n1", **{"state": TaskState.RUNNING} | fields)
    await store.update(lambda tx: [tx.put(each) for each in (*nodes, service, task)])
    await Loops(store, ConstraintEnforcer()).settle()
    assert [one.desired_state.to_run for one in store.view().all(Task)] == [stays]
    await store.close()
