"""Tests dry runs: they must write nothing, and the real change must have the same result."""

import asyncio
import threading
import time
from typing import Any

import pytest
from msgspec.structs import replace

from common.errors import Conflict, Invalid, NotFound
from common.model.extension_labels import DEPENDS_ON
from common.model.node import Availability
from common.model.service import (
    ReplicatedJob,
    ReplicatedService,
    Service,
    ServiceMode,
    UpdateConfig,
)
from common.model.task import RestartPolicy, Task
from manager.api.nodes import Nodes
from manager.dry_run.planner import DryRunPlan, Planner
from manager.store.store import Tx
from tests.support import build
from tests.support.fakes.fake_agents import running
from tests.support.fakes.memory_proposer import LoopClock, memory_store
from tests.unit.manager.orchestrator.conftest import World


def planner(world: World) -> Planner:
    return Planner(world.store, LoopClock())


async def plan_create(world: World, name: str = "web", **settings: Any) -> DryRunPlan:
    _, write = await world.services.prepare_create(build.service(name, **settings).spec)
    return await planner(world).plan(write)


async def plan_spec(world: World, service: Service, **changes: Any) -> DryRunPlan:
    current = world.services.get(service.id)
    template = current.spec.task_template
    if image := changes.pop("image", ""):
        container = replace(template.container_spec, image=image)  # type: ignore[type-var]
        template = replace(template, container_spec=container)
    if replicas := changes.pop("replicas", 0):
        changes["mode"] = ServiceMode(replicated=ReplicatedService(replicas=replicas))
    spec = replace(current.spec, task_template=template, **changes)
    return await planner(world).plan(
        await world.services.prepare_update(service.id, current.version.index, spec)
    )


async def plan_drain(world: World, id: str) -> DryRunPlan:
    nodes = Nodes(world.store, LoopClock(), list)
    node = nodes.get(id)
    spec = replace(node.spec, availability=Availability.DRAIN)
    return await planner(world).plan(nodes.prepare_update(id, node.version.index, spec))


def steps_of(plan: DryRunPlan) -> list[tuple[str, int, str, str]]:
    return [(step.action, step.slot, step.from_node, step.to_node) for step in plan.steps]


def placed(world: World) -> dict[tuple[str, int], str]:
    tasks = running(world.tasks())
    return {(task.service_annotations.name, task.slot): task.node_id for task in tasks}


async def test_the_plan_of_a_new_service_names_its_nodes_and_writes_nothing(
    full_world: World,
) -> None:
    await asyncio.sleep(1)
    before = full_world.store.version
    plan = await plan_create(full_world, replicas=4)
    assert plan.counts == {"create": 4, "replace": 0, "move": 0, "stop": 0, "wait": 0}
    assert full_world.store.version == before
    assert not full_world.tasks()
    web = await full_world.create(replicas=4)
    await full_world.all_running(web, 4)
    nodes = [step.to_node for step in plan.steps]
    assert sorted(nodes) == sorted(placed(full_world).values())


async def test_the_plan_says_why_tasks_would_have_to_wait(full_world: World) -> None:
    plan = await plan_create(full_world, replicas=2, constraints=["node.labels.zone==moon"])
    assert [step.action for step in plan.steps] == ["wait", "wait"]
    reason = (
        "no suitable node (scheduling constraints not satisfied on 3 nodes: node.labels.zone==moon)"
    )
    assert {step.reason for step in plan.steps} == {reason}
    full = await plan_create(full_world, replicas=7, memory=4 * build.GIB)
    assert (full.counts["create"], full.counts["wait"]) == (6, 1)
    [waiting] = [step for step in full.steps if step.action == "wait"]
    assert "insufficient resources" in waiting.reason


@pytest.mark.real_time
async def test_the_next_dry_run_begins_after_a_cancelled_one_has_ended() -> None:
    """A cancelled request cannot interrupt the thread of its dry run."""
    begun, active = threading.Event(), 0

    def change(tx: Tx) -> None:
        nonlocal active
        active += 1
        begun.set()
        time.sleep(0.1)
        assert active == 1
        active -= 1

    plans = Planner(memory_store(), LoopClock())
    first = asyncio.ensure_future(plans.plan(change))  # noqa: TID251
    await asyncio.to_thread(begun.wait)  # noqa: TID251
    first.cancel()
    await plans.plan(change)


async def test_a_global_service_can_be_planned_and_invalid_specs_are_refused(
    full_world: World,
) -> None:
    plan = await plan_create(full_world, "agent", global_=True)
    assert steps_of(plan) == [("create", 0, "", f"n{i}") for i in (1, 2, 3)]
    with pytest.raises(NotFound):
        await plan_create(full_world, networks=["nowhere"])
    with pytest.raises(Invalid):
        await plan_create(full_world, replicas=-1)
    web = await full_world.create()
    with pytest.raises(Conflict):
        await plan_create(full_world, "web")
    with pytest.raises(Conflict, match="out of sequence"):
        await planner(full_world).plan(
            await full_world.services.prepare_update(web.id, 1 << 40, web.spec)
        )


@pytest.mark.parametrize("order", ["stop-first", "start-first"])
async def test_the_plan_of_an_update_with_delays_is_complete(full_world: World, order: str) -> None:
    hour = 3600 * 10**9
    slow = UpdateConfig(parallelism=1, delay=hour, monitor=hour, order=order)
    web = await full_world.create(replicas=6, update=slow)
    await full_world.all_running(web, 6)
    plan = await plan_spec(full_world, web, image="web:2")
    assert plan.counts["replace"] + plan.counts["move"] == 6 == len(plan.steps)
    assert not (await plan_spec(full_world, web, labels={"a": "b"})).steps
    assert full_world.images(web) == ["web:1"] * 6


async def test_the_plan_of_scaling_is_the_same_as_the_real_change(full_world: World) -> None:
    web = await full_world.create(replicas=3)
    await full_world.all_running(web, 3)
    up = await plan_spec(full_world, web, replicas=5)
    assert [step.slot for step in up.steps] == [4, 5]
    before = placed(full_world)
    down = await plan_spec(full_world, web, replicas=1)
    assert down.counts["stop"] == 2 == len(down.steps)
    await full_world.update(web, mode=ServiceMode(replicated=ReplicatedService(replicas=1)))
    await full_world.all_running(web, 1)
    stopped = {("web", step.slot): step.from_node for step in down.steps}
    assert stopped == {key: node for key, node in before.items() if key not in placed(full_world)}


async def test_the_plan_of_a_drain_shows_moves_and_tasks_without_a_node(full_world: World) -> None:
    web = await full_world.create(replicas=6)
    bound = await full_world.create("bound", constraints=["node.hostname==n1"])
    everywhere = await full_world.create("agent", global_=True)
    await full_world.all_running(web, 6)
    await full_world.all_running(bound, 1)
    await full_world.all_running(everywhere, 3)
    there = [t for t in running(full_world.tasks()) if t.node_id == "n1" and t.service_id == web.id]
    plan = await plan_drain(full_world, "n1")
    assert plan.counts == {
        "create": 0,
        "replace": 0,
        "move": len(there),
        "stop": 1,
        "wait": 1,
    }
    assert {step.from_node for step in plan.steps} == {"n1"}
    waiting = next(step for step in plan.steps if step.action == "wait")
    assert waiting.service == "bound"
    assert waiting.reason.startswith("no suitable node (")
    assert not (await plan_drain(full_world, "n1")).counts["create"]
    moves = {step.slot: step.to_node for step in plan.steps if step.action == "move"}
    await full_world.node("n1", availability=Availability.DRAIN)
    await full_world.all_running(web, 6)
    assert sorted(moves.values()) == sorted(placed(full_world)["web", slot] for slot in moves)


async def test_the_plan_leaves_out_changes_that_other_services_wait_for(full_world: World) -> None:
    stuck = await full_world.create("stuck", constraints=["node.labels.zone==moon"])
    await asyncio.sleep(1)
    await full_world.leader.kill()
    web = await full_world.create(replicas=2)  # its tasks do not exist yet
    plan = await plan_create(full_world, "other", replicas=1)
    assert [(step.service, step.action) for step in plan.steps] == [("other", "create")]
    assert {t.service_id for t in full_world.store.view().find(Task)} == {stuck.id}
    assert web.id != stuck.id


async def test_the_plan_shows_waiting_tasks_that_could_start(full_world: World) -> None:
    big = await full_world.create("big", replicas=3, memory=6 * build.GIB)
    await full_world.all_running(big, 3)
    late = await full_world.create("late", memory=6 * build.GIB)
    await asyncio.sleep(1)
    assert not running(full_world.tasks(late.id))
    plan = await plan_spec(full_world, big, replicas=2)
    assert sorted((step.service, step.action) for step in plan.steps) == [
        ("big", "stop"),
        ("late", "create"),
    ]


@pytest.mark.parametrize("is_job", [True, False])
async def test_the_plan_has_the_tasks_that_follow_a_migration(full_world: World, is_job) -> None:
    web = await full_world.create(replicas=2)
    await full_world.all_running(web, 2)
    once = build.service("migrate", restart=RestartPolicy(condition="none")).spec
    if is_job:
        once = replace(once, mode=ServiceMode(replicated_job=ReplicatedJob()))
    _, create = await full_world.services.prepare_create(once)
    current = full_world.services.get(web.id)
    task = replace(current.spec.task_template, force_update=1, placement=None)
    task = replace(task, container_spec=replace(task.container_spec, image="web:2"))
    spec = replace(current.spec, task_template=task, labels={DEPENDS_ON: "migrate:completed"})
    change = await full_world.services.prepare_update(web.id, current.version.index, spec)
    plan = await planner(full_world).plan(lambda tx: (create(tx), change(tx)))
    assert [step.service for step in plan.steps] == ["migrate", "web", "web"]
    assert (plan.counts["create"], plan.counts["replace"] + plan.counts["move"]) == (1, 2)
    held = await planner(full_world).plan(change)
    assert [(step.action, step.reason) for step in held.steps] == 2 * [
        ("wait", "its update waits for service migrate, which does not exist")
    ]


@pytest.mark.parametrize("order", ["stop-first", "start-first"])
async def test_an_automatic_rollback_does_not_hide_that_tasks_fit_nowhere(
    full_world: World, order: str
) -> None:
    update = UpdateConfig(parallelism=1, failure_action="rollback", order=order)
    web = await full_world.create(replicas=2, update=update)
    await full_world.all_running(web, 2)
    web = full_world.services.get(web.id)
    spec = replace(web.spec, task_template=build.task_spec(memory=999 * build.GIB))
    write = await full_world.services.prepare_update(web.id, web.version.index, spec)
    [step] = (await planner(full_world).plan(write)).steps
    assert step.action == "wait"
    assert "insufficient resources" in step.reason


async def test_the_plan_of_a_drain_moves_a_task_after_the_one_it_needs(full_world: World) -> None:
    db = await full_world.create("db")
    web = await full_world.create(replicas=3, labels={DEPENDS_ON: "db"})
    await full_world.all_running(web, 3)
    plan = await plan_drain(full_world, full_world.tasks(db.id)[0].node_id)
    assert [(s.service, s.action) for s in plan.steps] == [("db", "move"), ("web", "move")]


@pytest.mark.parametrize("order", ["", "stop-first"])
async def test_a_drain_names_the_gap_that_the_order_causes(full_world: World, order) -> None:
    update = UpdateConfig(failure_action="rollback", order=order)
    web = await full_world.create(labels={"shoal.route": "a.test:80"}, update=update)
    await full_world.all_running(web, 1)
    plan = await plan_drain(full_world, placed(full_world)["web", 1])
    assert any("order is stop-first" in text for text in plan.warnings) is bool(order)
