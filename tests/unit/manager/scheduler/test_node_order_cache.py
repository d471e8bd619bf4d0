"""Checks that the best node is chosen, although the scheduler does not check all nodes."""

import copy
import datetime as dt
import random

import pytest
from msgspec.structs import replace

from common.model.node import Availability
from common.model.task import Task, TaskState
from manager.scheduler import node_order_cache, spread
from manager.scheduler.filters import filters_for_task, passes_filters
from manager.scheduler.node_order_cache import NodeOrderCache
from manager.scheduler.nodeinfo import FAILURES_MAX, NodeInfo, service_version_key
from manager.scheduler.nodeset import LOG_MAX, NodeSet
from manager.scheduler.placement import place_tasks
from manager.scheduler.task_resources import required_resources
from tests.support import build

START = dt.datetime(2024, 1, 1, tzinfo=dt.UTC)
NODES = 12


class World:
    """Changes nodes and tasks at random, and checks that each new task gets the best node."""

    def __init__(self, seed: int, choices: NodeOrderCache | None) -> None:
        self.rng = random.Random(seed)
        self.nodes, self.choices, self.now = NodeSet(), choices, START
        self.tasks: list[Task] = []
        self._made = 0
        for number in range(NODES):
            self._node(number, Availability.ACTIVE)
        self.services = [build.service(f"s{n}", cpus=0.5, replicas=9) for n in range(3)]

    def _node(self, number: int, availability: Availability) -> None:
        made = build.node(f"n{number}", id=f"n{number}", cpus=4, availability=availability)
        self.nodes.put_node(made)

    def step(self) -> None:
        self.now += dt.timedelta(seconds=self.rng.choice([0, 1, 20]))
        match self.rng.choice(["place"] * 5 + ["end"] * 3 + ["node", "fail", "gone"]):
            case "place":
                self._place()
            case "end" if self.tasks:
                task = self.tasks.pop(self.rng.randrange(len(self.tasks)))
                self.nodes.remove_task(task.id)
            case "fail" if self.tasks:
                for _ in range(FAILURES_MAX):
                    self.nodes.record_failure(self.rng.choice(self.tasks), self.now)
            case "gone":
                self.nodes.remove_node(f"n{self.rng.randrange(NODES)}")
            case "node":
                what = self.rng.choice(list(Availability))
                self._node(self.rng.randrange(NODES), what)

    def _place(self) -> None:
        service, first = self.rng.choice(self.services), self._made
        self._made += self.rng.choice([1, 1, 5, 30])
        group = [build.task(service, id=f"t{number}") for number in range(first, self._made)]
        expected = copy.deepcopy(self.nodes)
        placed, reason = place_tasks(self.nodes, group, self.now, self.choices)
        assert bool(reason) is (len(placed) < len(group))
        for task in group:
            need = required_resources(task)
            fit = [
                info
                for info in expected.ready_nodes()
                if passes_filters(filters_for_task(task, need, expected), info)
            ]
            ranks = {info.id: self._rank(task, info) for info in fit}
            if task.id not in placed:
                assert not fit
                return
            node_id = placed[task.id]
            assert ranks[node_id] == min(ranks.values())
            expected.add_task(task.id, node_id, need)
            status = replace(task.status, state=TaskState.ASSIGNED)
            self.tasks.append(replace(task, node_id=node_id, status=status))

    def _rank(self, task: Task, info: NodeInfo) -> tuple[int, int, int, int]:
        failures = info.recent_failure_count(service_version_key(task), self.now)
        return failures, info.active_of.get(task.service_id, 0), info.active, info.load


@pytest.mark.long_matrix
@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(8))
def test_the_cached_order_of_nodes_always_gives_the_best_node(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(spread, "SCAN_THRESHOLD", 1)
    monkeypatch.setattr(node_order_cache, "CACHED_MAX", 2 if seed % 2 else 64)
    monkeypatch.setattr("manager.scheduler.nodeset.LOG_MAX", 20 if seed % 4 == 0 else LOG_MAX)
    choices = NodeOrderCache()
    world = World(seed, choices)
    for _ in range(300):
        world.step()
    assert choices._kept


@pytest.mark.long_matrix
@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(8))
def test_a_search_that_ends_early_has_found_the_best_node(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(spread, "SCAN_THRESHOLD", 1 + seed % 3)
    world = World(seed, None)
    for _ in range(200):
        world.step()
