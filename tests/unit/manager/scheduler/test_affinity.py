"""Tests rules that place services near other ones or apart, or fill one node after the other."""

import datetime as dt
import random
from collections import Counter

import pytest
from msgspec.structs import replace

from common.model import extension_labels
from common.model.node import Node, NodeState
from common.model.service import Service, UpdateStatus
from common.model.task import Task, TaskState
from manager.scheduler import node_order_cache, spread
from manager.scheduler.nodeinfo import NodeInfo
from manager.scheduler.nodeset import NodeSet
from manager.scheduler.placement import place_tasks
from manager.scheduler.rebalance import plan_moves
from tests.support import build
from tests.unit.manager.scheduler.world import World, nodes

ZONE = "node.labels.zone"
NEAR, APART = extension_labels.NEAR, extension_labels.APART
NOW = dt.datetime(2024, 1, 1, tzinfo=dt.UTC)


def zoned(*names: str) -> list[Node]:
    """Return nodes a1, a2, b1 … The letter is the zone."""
    return [build.node(name, labels={"zone": name[0]}) for name in names]


@pytest.fixture
def world() -> World:
    return World()


async def start(world: World, service: Service, slots: int = 1) -> None:
    await world.put(service)
    await world.run(service, range(1, slots + 1))


async def test_a_service_near_another_runs_only_on_the_same_nodes(world: World) -> None:
    db, web = build.service("db"), build.service("web", labels={NEAR: "db"})
    await world.put(*nodes(4))
    await start(world, db, 2)
    await start(world, web, 6)
    assert world.spread(web) == dict.fromkeys(world.spread(db), 3)


async def test_a_service_near_another_waits_until_the_other_has_a_task(world: World) -> None:
    db, web = build.service("DB"), build.service("web", labels={NEAR: "db"})
    await world.put(*nodes(2))
    await start(world, web)
    assert world.why(web) == "no suitable node (not near service db on 2 nodes)"
    await world.put(db)
    assert world.where(web) == ""
    await world.run(db)
    assert world.where(web) == world.where(db) != ""


async def test_a_service_name_with_braces_does_not_break_the_scheduler(world: World) -> None:
    """The name is part of an error text, in which braces could be taken for a placeholder."""
    web = build.service("web", labels={NEAR: "{x}"})
    await world.put(*nodes(2))
    await start(world, web, 1)
    assert "service {x} on 2 nodes" in world.why(web)


async def test_services_can_be_near_each_other_or_apart_by_zone(world: World) -> None:
    db = build.service("db", constraints=["node.hostname==b1"])
    near = build.service("near", labels={NEAR: f"db:{ZONE}"})
    apart = build.service("apart", labels={APART: f"db:{ZONE}"})
    await world.put(*zoned("a1", "a2", "b1", "b2", "b3"))
    await start(world, db)
    await start(world, near, 3)
    await start(world, apart, 4)
    assert world.spread(near) == {"b1": 1, "b2": 1, "b3": 1}
    assert world.spread(apart) == {"a1": 2, "a2": 2}


async def test_a_service_apart_from_itself_has_only_one_task_in_each_zone(world: World) -> None:
    web = build.service("web", labels={APART: f"web:{ZONE}"})
    await world.put(*zoned("a1", "a2", "b1"))
    await start(world, web, 3)
    assert {node[0] for node in world.spread(web)} == {"a", "b"}
    waiting = next(slot for slot in (1, 2, 3) if not world.where(web, slot))
    reason = "no suitable node (not apart from service web (node.labels.zone) on 3 nodes)"
    assert world.why(web, waiting) == reason
    await world.put(*zoned("c1"))
    assert world.where(web, waiting) == "c1"


async def test_a_node_without_the_zone_label_is_a_zone_of_its_own(world: World) -> None:
    web = build.service("web", labels={APART: f"web:{ZONE}"})
    await world.put(*nodes(3))
    await start(world, web, 4)
    assert world.spread(web) == {"n1": 1, "n2": 1, "n3": 1}


async def test_a_rule_to_stay_apart_also_binds_the_other_service(world: World) -> None:
    web, db = build.service("web", labels={APART: "db"}), build.service("db")
    await world.put(*nodes(2))
    await start(world, web)
    await start(world, db, 2)
    assert world.where(web) not in world.spread(db)
    await world.put(*nodes(1, state=NodeState.DOWN), build.node("n2", state=NodeState.DOWN))
    await world.run(db, (3,))
    await world.put(build.node(world.where(web)))
    assert world.why(db, 3).count("not apart from service web on 1 node") == 1
    await world.end(f"task-web-{1}")
    assert world.where(db, 3)


async def test_a_service_near_itself_stays_in_the_zone_of_its_first_task(world: World) -> None:
    web = build.service("web", labels={NEAR: f"web:{ZONE}"})
    await world.put(*zoned("a1", "a2", "b1", "b2"))
    await start(world, web, 4)
    assert len({node[0] for node in world.spread(web)}) == 1
    assert sorted(world.spread(web).values()) == [2, 2]


async def test_tasks_run_even_if_preferred_near_and_apart_rules_are_not_met(world: World) -> None:
    wish = {
        extension_labels.APART_PREFERRED: f"web:{ZONE}",
        extension_labels.NEAR_PREFERRED: "nobody",
    }
    web = build.service("web", labels=wish)
    await world.put(*zoned("a1", "a2", "a3", "b1"))
    await start(world, web, 2)
    assert {node[0] for node in world.spread(web)} == {"a", "b"}
    await world.run(web, (3, 4))
    assert world.spread(web) == {"a1": 1, "a2": 1, "a3": 1, "b1": 1}


async def test_spread_preferences_also_count_tasks_that_are_not_near_the_other_service(
    world: World,
) -> None:
    db = build.service("db")
    web = build.service(
        "web", labels={extension_labels.NEAR_PREFERRED: "db"}, preferences=[ZONE], replicas=3
    )
    await world.put(*zoned("a1", "a2", "b1"), db, web)
    await world.run(db, (1,), node="a2", state=TaskState.RUNNING)
    await world.run(db, (2,), node="b1", state=TaskState.RUNNING)
    await world.run(web, (1, 2), node="a1", state=TaskState.RUNNING)
    await world.run(web, (3,))
    assert world.where(web, 3) == "b1"


async def test_the_first_service_of_a_preferred_near_rule_has_priority(world: World) -> None:
    one, two = (build.service(n, constraints=[f"node.hostname=={n}"]) for n in ("n1", "n2"))
    web = build.service("web", labels={extension_labels.NEAR_PREFERRED: "n2,n1"})
    await world.put(*nodes(3))
    await start(world, one)
    await start(world, two)
    await start(world, web, 2)
    assert world.spread(web) == {"n2": 2}


async def test_changed_near_rules_and_node_labels_take_effect_at_once(world: World) -> None:
    db = build.service("db", constraints=["node.hostname==b1"])
    web = build.service("web", labels={NEAR: f"db:{ZONE}"}, constraints=["node.hostname==a1"])
    await world.put(*zoned("a1", "b1"))
    await start(world, db)
    await start(world, web, 2)
    assert world.where(web) == ""
    await world.put(build.node("a1", labels={"zone": "b"}))
    assert world.spread(web) == {"a1": 2}
    await world.put(*zoned("a1"))
    await world.run(web, (3,))
    assert world.where(web, 3) == ""
    await world.put(replace(web, spec=replace(web.spec, labels={})))
    assert world.where(web, 3) == "a1"


async def test_a_near_rule_means_the_new_service_with_a_reused_name(world: World) -> None:
    """The old service with this name is still being removed."""
    old, new = build.service("db", id="old"), build.service("db", id="new")
    web = build.service("web", labels={NEAR: "db"})
    await world.put(*nodes(2), old)
    await world.put(replace(old, pending_delete=True))
    await world.put(new)
    await world.put(replace(old, pending_delete=True, update_status=UpdateStatus()))
    await world.run(new)
    await start(world, web)
    assert world.where(web) == world.where(new) != ""


async def test_a_new_leader_follows_near_rules(world: World) -> None:
    db, web = build.service("db"), build.service("web", labels={NEAR: "db"})
    await world.put(*nodes(3))
    await start(world, db)
    await world.put(web)
    world.new_leader()
    await world.run(web, (1, 2))
    assert world.spread(web) == {world.where(db): 2}


async def test_the_strategy_pack_fills_one_node_after_the_other(world: World) -> None:
    web = build.service("web", labels={extension_labels.STRATEGY: "pack"}, memory=4 * build.GIB)
    await world.put(*nodes(4))
    await start(world, web, 3)
    assert sorted(world.spread(web).values()) == [1, 2]


async def test_among_equal_nodes_the_least_reserved_node_gets_the_task(world: World) -> None:
    await world.put(build.node("n1"), build.node("big", memory=64 * build.GIB), build.node("n3"))
    await world.run(build.service("ballast", memory=build.GIB), (1, 2, 3))
    web = build.service("web")
    await world.run(web)
    assert world.where(web) == "big"


def test_rebalancing_follows_near_rules() -> None:
    db = build.service("db")
    web = build.service("web", labels={NEAR: "db"})
    node_set = NodeSet()
    for service in (db, web):
        node_set.put_service(service)
    for node in nodes(3):
        node_set.put_node(node)
    for slot, node_id in enumerate(("n1", "n2"), 1):
        node_set.put_task(build.task(db, slot=slot, node=node_id, state=TaskState.RUNNING))
    running = [build.task(web, slot=s, node="n1", state=TaskState.RUNNING) for s in range(1, 5)]
    for task in running:
        node_set.put_task(task)
    assert [move.target for move in plan_moves(node_set, running, 10)] == ["n2", "n2"]


@pytest.mark.parametrize("seed", range(6))
def test_near_and_apart_rules_hold_after_random_changes(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The result is compared with a check that counts all tasks again."""
    monkeypatch.setattr(spread, "SCAN_THRESHOLD", 1)
    monkeypatch.setattr("manager.scheduler.placement.NEAR_MAX", 1 if seed % 2 else 256)
    rng, now = random.Random(seed), NOW
    wishes = {"web": {APART: f"db:{ZONE},web"}, "db": {}, "log": {NEAR: f"web:{ZONE},log:{ZONE}"}}
    services = [build.service(name, labels=wish) for name, wish in wishes.items()]
    node_set, choices, tasks = NodeSet(), node_order_cache.NodeOrderCache(), list[Task]()
    for service in services:
        node_set.put_service(service)
    zones = dict[str, str]()
    for step in range(400):
        if rng.random() < 0.2 or not zones:
            id = f"n{rng.randrange(9)}"
            zones[id] = rng.choice("abc")
            node_set.put_node(build.node(id, labels={"zone": zones[id]}))
        elif rng.random() < 0.45 and tasks:
            node_set.remove_task(tasks.pop(rng.randrange(len(tasks))).id)
        else:
            service = rng.choice(services)
            task = build.task(service, id=f"t{step}")
            allowed = {id for id in zones if is_allowed(service.spec.name, id, zones, tasks)}
            placed, reason = place_tasks(node_set, [task], now, choices)
            assert bool(placed) == bool(allowed) != bool(reason)
            if placed:
                assert placed[task.id] in allowed
                tasks.append(replace(task, node_id=placed[task.id]))
    assert choices._kept


def is_allowed(name: str, id: str, zones: dict[str, str], tasks: list[Task]) -> bool:
    by_zone = Counter((task.service_annotations.name, zones[task.node_id]) for task in tasks)
    on_node = Counter((task.service_annotations.name, task.node_id) for task in tasks)
    zone = zones[id]
    if name == "web":
        return not by_zone["db", zone] and not on_node["web", id]
    if name == "db":
        return not by_zone["web", zone]
    return bool(by_zone["web", zone]) and (
        bool(by_zone["log", zone]) or not any(key[0] == "log" for key in by_zone)
    )


def test_near_and_apart_rules_do_not_make_the_scheduler_read_all_nodes() -> None:
    class Counting(NodeSet):
        read = 0

        def least_loaded(self, *, last: bool = False):  # type: ignore[no-untyped-def]
            for info in super().least_loaded(last=last):
                self.read += 1
                yield info

        def ready_nodes(self) -> list[NodeInfo]:
            raise AssertionError("walked over all nodes")

    node_set = Counting()
    for number in range(500):
        node_set.put_node(build.node(f"n{number}", labels={"zone": f"z{number % 50}"}))
    db = build.service("db")
    node_set.put_service(db)
    place_tasks(node_set, [build.task(db)], NOW)
    for number in range(100):
        wish = {NEAR: f"db:{ZONE}"} if number % 2 else {APART: f"db:{ZONE}"}
        service = build.service(f"s{number}", labels=wish)
        node_set.put_service(service)
        placed, _ = place_tasks(node_set, [build.task(service)], NOW)
        assert placed
    assert node_set.read <= 300
