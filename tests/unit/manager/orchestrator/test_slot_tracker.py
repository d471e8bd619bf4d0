"""Compares passes over some slots of a service with passes over all of them."""

import asyncio
import collections
import random

import pytest
from msgspec.structs import replace

from common.model.node import Availability, Node, NodeState
from common.model.service import ReplicatedService, ServiceMode, UpdateConfig
from common.model.task import SECOND, Task, TaskState
from common.reason_codes import Reason
from manager.orchestrator import orchestrator, replicated, update_steps
from manager.orchestrator.slot_tracker import SlotTracker
from manager.store.store import View
from tests.support.fakes.fake_agents import image_of, running
from tests.unit.manager.orchestrator.conftest import World


def uneven(world: World, seed: int) -> None:
    """Give each slot its own times for a start and a stop, so that the slots finish one by one."""
    step = world.agents._next

    def next_step(view: View, task: Task) -> tuple[TaskState, float]:
        state, wait_s = step(view, task)
        return state, wait_s and random.Random(f"{seed} {task.slot} {state}").uniform(1, 20)

    world.agents._next = next_step


@pytest.mark.long_matrix
@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(12))
async def test_an_update_replaces_each_slot_at_the_same_time(
    world: World, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    rng = random.Random(seed)
    config = UpdateConfig(
        parallelism=rng.randint(1, 6),
        order=rng.choice(["stop-first", "start-first"]),
        delay=rng.choice([0, 7]) * SECOND,
    )
    uneven(world, seed)
    began: list[dict[int, float]] = []
    for large in (1, 1000):
        monkeypatch.setattr(orchestrator, "LARGE", large)
        service = await world.create(f"web{large}", replicas=16, update=config)
        await world.all_running(service, 16)
        await world.update(service, image="web:2")
        started = (await world.state(service, "completed")).update_status.started_at
        new = running(world.tasks(service.id), "web:2")
        began.append({task.slot: (task.created_at - started).total_seconds() for task in new})
    assert len(began[0]) == 16
    assert began[0] == pytest.approx(began[1], abs=0.9)


async def test_a_pass_leaves_out_the_slots_that_only_wait_for_their_nodes(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    uneven(world, 0)
    service = await world.create(replicas=120, update=UpdateConfig(parallelism=30))
    await world.all_running(service, 120)
    sizes, advance = [], update_steps.advance

    def counted(context, task_plan, updatable):
        sizes.extend([len(task_plan.slots())] * task_plan.is_partial)
        return advance(context, task_plan, updatable)

    monkeypatch.setattr(update_steps, "advance", counted)
    await world.update(service, image="web:2")
    await world.state(service, "completed")
    assert sorted(sizes)[len(sizes) // 2] <= 4


async def test_the_work_for_each_task_does_not_grow_with_the_parallelism(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    looks, runs = collections.Counter(), update_steps.has_running_task

    def counted(context, slot):
        looks[context.service.spec.name] += 1
        return runs(context, slot)

    monkeypatch.setattr(update_steps, "has_running_task", counted)
    for name, parallelism in (("few", 6), ("many", 60)):
        service = await world.create(
            name, replicas=120, update=UpdateConfig(parallelism=parallelism)
        )
        await world.all_running(service, 120)
        await world.update(service, image="web:2")
        await world.state(service, "completed")
    assert looks["many"] <= 1.5 * looks["few"]


async def test_a_slot_in_progress_follows_the_loss_of_its_node(world: World) -> None:
    service = await world.create(replicas=60, update=UpdateConfig(parallelism=9))
    await world.all_running(service, 60)
    world.agents.starts_s = 30
    await world.update(service, image="web:2")
    await asyncio.sleep(10)
    await world.node("n1", state=NodeState.DOWN)
    await asyncio.sleep(20)
    wanted = [task for task in world.tasks(service.id) if task.desired_state.to_run]
    assert "n1" not in {task.node_id for task in wanted}
    await world.state(service, "completed")
    assert set(map(image_of, running(world.tasks(service.id)))) == {"web:2"}


async def test_a_rollback_completes_only_when_no_slot_has_the_new_spec(world: World) -> None:
    config = UpdateConfig(
        parallelism=2, order="start-first", delay=30 * SECOND, failure_action="rollback"
    )
    service = await world.create(replicas=60, update=config)
    await world.all_running(service, 60)
    step = world.agents._next

    def fail_in_slot_7(view: View, task: Task) -> tuple[TaskState, float]:
        state, wait_s = step(view, task)
        fails = (state, task.slot, image_of(task)) == (TaskState.RUNNING, 7, "web:2")
        return (TaskState.FAILED, 3) if fails else (state, wait_s)

    world.agents._next = fail_in_slot_7
    await world.update(service, image="web:2")
    await world.state(service, "rollback_completed")
    assert running(world.tasks(service.id), "web:2") == []


@pytest.mark.parametrize("order", ["start-first", "stop-first"])
async def test_an_update_whose_tasks_find_no_node_keeps_one_reason(
    full_world: World, monkeypatch: pytest.MonkeyPatch, order: str
) -> None:
    """A pass over some slots must not overwrite the reason that the pass over all has stored."""
    config = UpdateConfig(order=order, monitor=SECOND // 2)
    service = await full_world.create(replicas=orchestrator.LARGE, update=config)
    await full_world.all_running(service, orchestrator.LARGE)
    reasons, advance = [], update_steps.advance

    def recorded(context, task_plan, updatable):
        result = advance(context, task_plan, updatable)
        if result.update_status != context.service.update_status:
            reasons.append(result.update_status.message)
        # Endless writes would keep the virtual time from advancing.
        return result if len(reasons) < 100 else context.service

    for node in full_world.store.view().find(Node):
        await full_world.node(node.id, availability=Availability.DRAIN)
    await asyncio.sleep(0.1)
    monkeypatch.setattr(update_steps, "advance", recorded)
    await full_world.update(service, image="web:2")
    await asyncio.sleep(60)
    assert len(reasons) == len(set(reasons))
    assert "waits for task web.1: no suitable node" in reasons[-1]


async def test_an_update_spares_the_last_serving_replica_of_a_large_service(world: World) -> None:
    slow = UpdateConfig(parallelism=1, delay=60 * SECOND, order="stop-first")
    web = await world.create(replicas=orchestrator.LARGE, update=slow)
    await world.all_running(web, orchestrator.LARGE)
    await world.update(web, image="web:2")
    await asyncio.sleep(10)
    [last] = [task for task in running(world.tasks()) if task.slot == 2]
    rebooted = [
        replace(task, status=replace(task.status, reason_code=Reason.RESTARTING.value))
        for task in running(world.tasks())
        if task is not last
    ]
    await world.put(*rebooted)
    await asyncio.sleep(90)
    assert world.images(web)[:3] == ["web:2", "web:1", "web:2"]


@pytest.mark.parametrize("change", ["none", "new leader", "more replicas"])
async def test_a_partial_plan_knows_all_slots(world: World, monkeypatch, change: str) -> None:
    def next_plan(*arguments):
        plan = really_plan(*arguments)
        seen.append(sorted(slot.key for slot in plan.all_slots()))
        return plan

    count, gap = orchestrator.LARGE, 0 if change == "more replicas" else 5
    web = await world.create(replicas=count + gap)
    await world.all_running(web, count + gap)
    restarting = {"reason_code": Reason.RESTARTING.value}
    first = [task for task in world.tasks() if task.slot <= gap]
    await world.put(*(replace(task, status=replace(task.status, **restarting)) for task in first))
    if change == "more replicas":
        monkeypatch.setattr(replicated, "NEW_PER_PASS", 2)
        count += 10
    await world.update(web, mode=ServiceMode(replicated=ReplicatedService(replicas=count)))
    await asyncio.sleep(60)
    if change == "new leader":
        await world.leader.kill()
        world.leader.start()
        await asyncio.sleep(60)
    seen, really_plan = [], SlotTracker.next_plan
    monkeypatch.setattr(SlotTracker, "next_plan", next_plan)
    await world.crash(running(world.tasks())[0])
    await asyncio.sleep(60)
    assert seen[-1] == list(range(gap + 1, gap + count + 1))
