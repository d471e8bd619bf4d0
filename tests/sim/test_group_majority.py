"""Checks that no planned stop takes the majority of a group, whatever users and nodes do."""

import asyncio
import random

import pytest
from msgspec.structs import replace

from common.model.extension_labels import REPLICATED
from common.model.node import Availability, Node, NodeState
from common.model.service import Service, UpdateConfig
from common.model.stack import StackSpec
from common.model.task import ContainerSpec, Task, TaskState
from common.reason_codes import NO_CAUSE, Reason
from manager.queries.group_majority import GroupState
from tests.support import build
from tests.support.cluster.registry import Program
from tests.support.deployment_driver import (
    CRASHES,
    FOREVER,
    IS_LONG_RUN,
    PATIENT_CHECK,
    cluster,
)
from tests.support.fakes.fake_agents import image_of, running

__all__ = ["cluster"]
NODES = ("w1", "w2", "w3")
SHAPES = ((3,), (1, 1, 1), (2, 1), (5,), (2, 2, 1), (2,), (1,))  # the replicas of each service


def member_service(index, replicas, version=0, parallelism=1, label="db"):
    update = UpdateConfig(parallelism=parallelism, order="stop-first")
    spec = build.service(
        f"s_db{index}", replicas=replicas, labels={REPLICATED: label}, update=update
    ).spec
    container = ContainerSpec(image=f"db:{version}", healthcheck=PATIENT_CHECK)
    template = build.task_spec(container_spec=container, constraints=["node.labels.off!=yes"])
    return replace(spec, task_template=template, rollback_config=update)


def stack(shape, version=0, parallelism=1):
    services = (member_service(i, count, version, parallelism) for i, count in enumerate(shape))
    return StackSpec(name="s", services=tuple(services))


def serving(cluster):
    view = cluster.store.view()
    tasks = running(view.find(Task))
    return [task for task in tasks if view.get(Node, task.node_id).status.state is NodeState.READY]


async def change_node(cluster, name, **spec):
    await cluster.reconnect_node(name)
    await cluster.update_node(name, **spec)


class Referee:
    """Replays the store's events, and notes each stop of a member that the group needed."""

    def __init__(self, cluster, size):
        self.size = size
        self.tasks = {task.id: task for task in cluster.store.view().find(Task)}
        self.down, self.faults, self.stops = set(), [], 0

    def serves(self, task):
        return bool(running([task])) and task.node_id not in self.down

    def is_stopping(self, task):
        is_told = task.status.state is TaskState.RUNNING and not task.desired_state.to_run
        return is_told and task.node_id not in self.down

    async def follow(self, store):
        """A new leader may have written before its store can be watched, so catch up first."""
        view = store.view()
        self.tasks = {id: task for id, task in self.tasks.items() if view.get(Task, id)}
        for stored in (*view.all(Node), *sorted(view.all(Task), key=self.is_stopping)):
            self.note(stored)
        async for event in store.events():
            self.note(event.object)
            if event.action == "remove":
                self.tasks.pop(event.object.id, None)

    def note(self, stored):
        match stored:
            case Node() as node if node.status.state is NodeState.DOWN:
                self.down.add(node.id)
            case Node() as node:
                self.down.discard(node.id)
            case Task() as task:
                old = self.tasks.pop(task.id, None)
                if old is not None and self.serves(old) and self.is_stopping(task):
                    self.judge(task)
                self.tasks[task.id] = task

    def judge(self, stopped):
        self.stops += 1
        left = {(task.service_id, task.slot) for task in self.tasks.values() if self.serves(task)}
        if len(left) < min(self.size // 2 + 1, self.size - 1):
            self.faults.append(f"{stopped.name} left {len(left)} of {self.size}")
        stopping = {(t.service_id, t.slot) for t in self.tasks.values() if self.is_stopping(t)}
        if stopping - left - {(stopped.service_id, stopped.slot)}:
            self.faults.append(f"{stopped.name} stopped beside another member")


async def set_spec(cluster, spec):
    [service] = cluster.store.view().find(Service, name=spec.name)
    spec = replace(spec, labels=service.spec.labels | spec.labels)
    await cluster.api.services.update(service.id, service.version.index, spec)


async def act(cluster, rng, shape, version):
    node = rng.choice(NODES)
    match rng.choice(
        ["update", "update", "bad", "drain", "label", "heal", "down", "crash", "lead"]
    ):
        case "update" | "bad" as kind:
            if kind == "bad":
                cluster.programs[f"db:{version}"] = CRASHES
            for spec in stack(shape, version, rng.choice([0, 1, 2])).services:
                action = rng.choice(["pause", "rollback", "continue"])
                config = replace(spec.update_config, failure_action=action)
                await set_spec(cluster, replace(spec, update_config=config))
        case "drain":
            await change_node(cluster, node, availability=Availability.DRAIN)
        case "label":
            await change_node(cluster, node, labels={"off": "yes"})
        case "heal":
            await change_node(cluster, node, availability=Availability.ACTIVE, labels={})
        case "down":
            await cluster.lose_node(node)
        case "crash":
            for process in cluster.simulation.running():
                if process.is_up and process.machine.is_reachable:
                    process.exit(1)
                    break
        case "lead":
            await cluster.change_leader()


async def play(cluster, seed):
    rng, shape = random.Random(seed), SHAPES[seed % len(SHAPES)]
    await cluster.add_workers(*NODES)
    await cluster.update_node("m1", availability=Availability.DRAIN)
    await cluster.deploy(stack(shape))
    cluster.server = Program(boot_s=rng.choice([0.1, 3, 8]))
    referee = Referee(cluster, sum(shape))
    async with asyncio.TaskGroup() as group:
        watching = group.create_task(referee.follow(cluster.store))
        await asyncio.sleep(1)
        for version in range(1, 13):
            store = cluster.store
            await act(cluster, rng, shape, version)
            if cluster.store is not store:
                watching.cancel()
                watching = group.create_task(referee.follow(cluster.store))
            await asyncio.sleep(rng.choice([0, 0.2, 2, 15]))
        for name in NODES:
            await change_node(cluster, name, availability=Availability.ACTIVE, labels={})
        for spec in stack(shape, 99).services:
            await set_spec(cluster, spec)
        assert await cluster.simulation.settle(quiet_s=15, deadline_s=200)
        watching.cancel()
    assert [image_of(task) for task in serving(cluster)] == ["db:99"] * sum(shape)
    return referee


@pytest.mark.long_matrix
@pytest.mark.parametrize("seed", [*range(7), 22, 54, 235] if IS_LONG_RUN else [1, 54])
async def test_planned_stops_keep_a_majority_and_a_good_spec_always_arrives(cluster, seed):
    assert (await play(cluster, seed)).faults == []


async def test_the_referee_notices_a_missing_rule(cluster, monkeypatch):
    monkeypatch.setattr(GroupState, "stop_obstacle", lambda *_: NO_CAUSE)
    assert (await play(cluster, 1)).faults


async def test_a_deployment_of_three_slow_members_takes_turns_and_succeeds(cluster):
    await cluster.deploy(stack((1, 1, 1)))
    cluster.server = Program(boot_s=80)
    await cluster.start(stack((1, 1, 1), 1))
    await asyncio.sleep(70)
    assert len(serving(cluster)) == 2
    reasons = [service.update_status.reason for service in cluster.store.view().find(Service)]
    assert reasons.count(Reason.GROUP_TURN) == 2
    assert (await cluster.ended(2)).state == "succeeded"


async def test_without_a_majority_all_members_that_are_down_get_the_cure_at_once(cluster):
    await cluster.deploy(stack((3,)))
    cluster.server = Program(boot_s=FOREVER)
    for task in serving(cluster)[:2]:
        await cluster.exit(task, 1)
    await asyncio.sleep(30)
    await set_spec(cluster, member_service(0, 3, 1))
    await asyncio.sleep(30)
    wanted = [task for task in cluster.store.view().find(Task) if task.desired_state.to_run]
    assert sorted(map(image_of, wanted)) == ["db:0", "db:1", "db:1"]
    assert [image_of(task) for task in serving(cluster)] == ["db:0"]


async def test_members_leave_a_node_that_no_longer_meets_their_constraints(cluster):
    await cluster.deploy(stack((3,)))
    await cluster.add_workers("w1")
    [old_node] = {task.node_id for task in serving(cluster)}
    await asyncio.sleep(30)
    await cluster.update_node("m1", labels={"off": "yes"})
    await asyncio.sleep(120)
    assert [task.node_id == old_node for task in serving(cluster)] == [False] * 3
