"""Tests which tasks are moved so that a service is spread evenly again."""

import random
from collections import Counter
from collections.abc import Iterable

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from common.model.node import Node
from common.model.service import Service
from common.model.task import Task, TaskState
from manager.scheduler.nodeset import NodeSet
from manager.scheduler.rebalance import TaskMove, may_improve_balance, plan_moves
from tests.support import build


def node_set(nodes: Iterable[Node], tasks: Iterable[Task]) -> NodeSet:
    found = NodeSet()
    for node in nodes:
        found.put_node(node)
    for task in tasks:
        found.put_task(task)
    return found


def running_on(of: Service, *node_ids: str) -> list[Task]:
    return [
        build.task(of, slot=slot, node=id, state=TaskState.RUNNING)
        for slot, id in enumerate(node_ids, 1)
    ]


def counts_after(tasks: Iterable[Task], found: Iterable[TaskMove]) -> Counter[str]:
    where = {task.id: task.node_id for task in tasks}
    return Counter((where | {move.task.id: move.target for move in found}).values())


def test_an_empty_node_gets_an_equal_share_of_the_tasks() -> None:
    tasks = running_on(build.service(), "n1", "n1", "n1", "n2", "n2", "n2")
    found = plan_moves(node_set(map(build.node, ("n1", "n2", "n3")), tasks), tasks, 10)
    assert counts_after(tasks, found) == {"n1": 2, "n2": 2, "n3": 2}
    assert len(found) == 2
    # the newest task of each node moves
    assert [move.task.slot for move in found] in ([3, 6], [6, 3])


def test_planned_moves_keep_to_the_limit_and_change_no_records() -> None:
    tasks = running_on(build.service(), *["n1"] * 9)
    nodes = node_set(map(build.node, ("n1", "n2", "n3")), tasks)
    assert len(plan_moves(nodes, tasks, 2)) == 2
    assert {i: nodes.get(i).active for i in ("n1", "n2", "n3")} == {"n1": 9, "n2": 0, "n3": 0}  # type: ignore[union-attr]
    assert len(plan_moves(nodes, tasks, 100)) == 6
    assert plan_moves(nodes, tasks, 0) == []


def test_single_task_services_are_spread_by_the_total_number_of_tasks() -> None:
    tasks = [running_on(build.service(f"s{i}"), "n1")[0] for i in range(6)]
    nodes = node_set(map(build.node, ("n1", "n2")), tasks)
    moved: list[TaskMove] = []
    for task in tasks:
        assert may_improve_balance(nodes, [task]) == (len(moved) < 3)
        for move in plan_moves(nodes, [task], 10):
            nodes.remove_task(task.id)
            nodes.put_task(build.task(id=task.id, node=move.target, state=TaskState.RUNNING))
            moved.append(move)
    assert len(moved) == 3


def test_tasks_move_only_to_requested_nodes_that_meet_their_constraints() -> None:
    gpu = build.service(constraints=["node.labels.gpu==yes"])
    tasks = running_on(gpu, "n1", "n1", "n1", "n1")
    labelled = [build.node(id, labels={"gpu": "yes"}) for id in ("n1", "n2", "n3")]
    nodes = node_set([*labelled, build.node("n4")], tasks)
    assert {move.target for move in plan_moves(nodes, tasks, 10)} == {"n2", "n3"}
    assert [move.target for move in plan_moves(nodes, tasks, 10, {"n3"})] == ["n3", "n3"]
    assert plan_moves(nodes, tasks, 10, {"n4"}) == []


def test_rebalancing_follows_spread_preferences_first() -> None:
    """Zone b has only one node, and gets as many tasks as zone a with two."""
    web = build.service(preferences=["node.labels.zone"])
    zones = {"a1": "a", "a2": "a", "b1": "b"}
    tasks = running_on(web, "a1", "a1", "a1", "a2", "a2", "a2")
    nodes = node_set([build.node(id, labels={"zone": z}) for id, z in zones.items()], tasks)
    found = plan_moves(nodes, tasks, 10)
    assert counts_after(tasks, found)["b1"] == 3
    assert may_improve_balance(nodes, tasks)
    # the tasks are balanced over the zones, but not over the nodes of this zone
    tasks = running_on(web, "a1", "a1", "b1", "b1")
    nodes = node_set([build.node(id, labels={"zone": z}) for id, z in zones.items()], tasks)
    assert counts_after(tasks, plan_moves(nodes, tasks, 10)) == {"a1": 1, "a2": 1, "b1": 2}


@pytest.mark.parametrize("preferences", [[], ["node.labels.zone"]])
@settings(max_examples=60, deadline=None)
@given(seed=st.integers(0, 10**6))
def test_after_a_rebalancing_there_is_nothing_more_to_move(
    preferences: list[str], seed: int
) -> None:
    rng = random.Random(seed)
    ids = [f"n{i}" for i in range(rng.randint(1, 6))]
    zones = {id: rng.choice("abc") for id in ids}
    web = build.service(preferences=preferences)
    tasks = running_on(web, *(rng.choice(ids) for _ in range(rng.randint(1, 20))))
    others = [
        build.task(id=f"o{i}", node=rng.choice(ids), state=TaskState.RUNNING) for i in range(10)
    ]
    nodes = node_set([build.node(id, labels={"zone": zones[id]}) for id in ids], [*tasks, *others])
    found = plan_moves(nodes, tasks, 1000)
    assert len(found) <= len(tasks) * 2
    for move in found:
        task = next(task for task in tasks if task.id == move.task.id)
        nodes.remove_task(task.id)
        tasks[tasks.index(task)] = moved = build.task(
            web, slot=task.slot, node=move.target, state=TaskState.RUNNING
        )
        nodes.put_task(moved)
    assert plan_moves(nodes, tasks, 1000) == []
    if not preferences:
        counts = [Counter(task.node_id for task in tasks)[id] for id in ids]
        assert max(counts) - min(counts) <= 1
