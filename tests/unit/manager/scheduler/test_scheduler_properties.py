"""Makes random changes, and checks the scheduler's records and the spread of tasks."""

import datetime as dt
from collections import Counter
from collections.abc import Iterator

from hypothesis import given
from hypothesis import strategies as st

from common.model.task import Task, TaskState
from manager.scheduler.nodeinfo import NodeInfo
from manager.scheduler.nodeset import NodeSet
from manager.scheduler.placement import place_tasks
from manager.scheduler.task_resources import required_resources
from tests.support import build

NOW = dt.datetime(2024, 1, 1, tzinfo=dt.UTC)
SERVICES = [build.service(f"s{number}", memory=number) for number in range(3)]
PORTS = (build.port(80, 8080, publish_mode="host"),)

tasks = st.builds(
    lambda number, service, node, state, desired, ports: build.task(
        SERVICES[service],
        id=f"t{number}",
        node=node,
        state=state,
        desired=desired,
        ports=PORTS if ports else (),
    ),
    st.integers(0, 4),
    st.integers(0, 2),
    st.sampled_from(["", "n0", "n1", "n2"]),
    st.sampled_from([TaskState.PENDING, TaskState.ASSIGNED, TaskState.RUNNING, TaskState.FAILED]),
    st.sampled_from([TaskState.READY, TaskState.RUNNING, TaskState.SHUTDOWN, TaskState.REMOVE]),
    st.booleans(),
)
steps = st.lists(
    st.one_of(
        tasks,
        st.tuples(st.just("remove task"), st.integers(0, 4)),
        st.tuples(st.just("put node"), st.integers(0, 2)),
        st.tuples(st.just("remove node"), st.integers(0, 2)),
    ),
    min_size=10,
    max_size=40,
)


def records_of(info: NodeInfo) -> tuple[object, ...]:
    ports, services = dict(info.ports), dict(info.active_of)
    return len(info.tasks), info.memory_bytes, info.active, ports, services


@given(steps)
def test_the_used_resources_of_a_node_are_the_sum_of_its_tasks(
    steps: list[Task | tuple[str, int]],
) -> None:
    """Events may come in any order, repeatedly, and for unknown nodes."""
    nodes, present = NodeSet(), dict[str, Task]()
    for step in steps:
        match step:
            case Task():
                nodes.put_task(step)
                nodes.put_task(step)
                present[step.id] = step
            case ("remove task", number):
                nodes.remove_task(f"t{number}")
                nodes.remove_task(f"t{number}")
                present.pop(f"t{number}", None)
            case ("put node", number):
                nodes.put_node(build.node(f"n{number}"))
            case ("remove node", number):
                nodes.remove_node(f"n{number}")
        list(nodes.least_loaded())
    expected = NodeSet()
    for task in present.values():
        expected.put_task(task)
    for node_id in ("n0", "n1", "n2"):
        have, want = nodes.get(node_id), expected.get(node_id)
        assert records_of(have or NodeInfo(node_id)) == records_of(want or NodeInfo(node_id))
    counts = [info.active for info in nodes.least_loaded()]
    assert counts == sorted(counts)
    assert {info.id for info in nodes.least_loaded()} == {info.id for info in nodes.ready_nodes()}


@given(st.lists(st.integers(0, 6), min_size=1, max_size=6), st.integers(1, 30), st.integers(0, 3))
def test_tasks_of_a_service_are_spread_evenly_over_the_nodes(
    before: list[int], count: int, other: int
) -> None:
    """No node gets a task while another one has fewer tasks of the service."""
    web = build.service("web")
    nodes = NodeSet()
    for number, tasks in enumerate(before):
        nodes.put_node(build.node(f"n{number}"))
        for slot in range(tasks):
            nodes.add_task(
                f"old-{number}-{slot}", f"n{number}", required_resources(build.task(web))
            )
        for slot in range(other * number):
            nodes.add_task(f"x-{number}-{slot}", f"n{number}", required_resources(build.task()))
    group = [build.task(web, slot=slot, state=TaskState.PENDING) for slot in range(count)]
    placed, reason = place_tasks(nodes, group, NOW)
    assert (len(placed), reason.text) == (count, "")
    got = Counter(placed.values())
    after = {f"n{number}": tasks + got[f"n{number}"] for number, tasks in enumerate(before)}
    assert all(after[node] <= min(after.values()) + 1 for node in got)


racks = st.lists(
    st.tuples(st.sampled_from("abc"), st.sampled_from("12"), st.integers(0, 5)),
    min_size=1,
    max_size=8,
)


@given(racks, st.integers(1, 30))
def test_spread_preferences_keep_no_task_from_a_free_node(
    racks: list[tuple[str, str, int]], count: int
) -> None:
    """If a group of nodes is full, the other groups get the remaining tasks.

    No group with free resources has two tasks fewer than a group that got a task.
    """
    web = build.service("web", preferences=["node.labels.zone", "node.labels.rack"], memory=1)
    nodes = NodeSet()
    for number, (zone, rack, room) in enumerate(racks):
        labels = {"zone": zone, "rack": rack}
        nodes.put_node(build.node(f"n{number}", labels=labels, memory=room))
    group = [build.task(web, slot=slot, state=TaskState.PENDING) for slot in range(count)]
    placed, reason = place_tasks(nodes, group, NOW)
    total = Counter[str]()
    for zone, _, free in racks:
        total[zone] += free
    assert len(placed) == min(count, total.total())
    assert bool(reason) == (count > total.total())
    got = Counter(racks[int(node[1:])][0] for node in placed.values())
    open_zones = [zone for zone in total if got[zone] < total[zone]]
    assert all(got[zone] <= got[other] + 1 for zone in got for other in open_zones)


@given(st.integers(1, 40), st.lists(st.integers(0, 4), min_size=1, max_size=5))
def test_no_node_gets_more_tasks_than_fit_into_its_memory(count: int, rooms: list[int]) -> None:
    web = build.service("web", memory=2)
    nodes = NodeSet()
    for number, room in enumerate(rooms):
        nodes.put_node(build.node(f"n{number}", memory=2 * room + 1))
    group = [build.task(web, slot=slot, state=TaskState.PENDING) for slot in range(count)]
    placed, _ = place_tasks(nodes, group, NOW)
    assert len(placed) == min(count, sum(rooms))
    got = Counter(placed.values())
    assert all(got[f"n{number}"] <= room for number, room in enumerate(rooms))


@given(st.permutations(range(5)))
def test_the_used_resources_do_not_depend_on_the_order_of_tasks(order: list[int]) -> None:
    web = build.service("web", memory=1)
    one, two = NodeSet(), NodeSet()
    for nodes in (one, two):
        for number in range(3):
            nodes.put_node(build.node(f"n{number}"))
    group = [build.task(web, slot=slot, state=TaskState.PENDING) for slot in range(5)]
    place_tasks(one, group, NOW)
    place_tasks(two, [group[slot] for slot in order], NOW)
    assert [records_of(info) for info in one.all()] == [records_of(info) for info in two.all()]


def test_the_scheduler_does_not_read_all_nodes_for_each_task() -> None:
    """Many small services cost no more time than one large service."""

    class Counting(NodeSet):
        read = 0

        def least_loaded(self, *, last: bool = False) -> Iterator[NodeInfo]:
            for info in super().least_loaded(last=last):
                self.read += 1
                yield info

        def ready_nodes(self) -> list[NodeInfo]:
            raise AssertionError("walked over all nodes")

    nodes = Counting()
    for number in range(500):
        nodes.put_node(build.node(f"n{number}"))
    for number in range(100):
        placed, _ = place_tasks(
            nodes, [build.task(build.service(f"s{number}"), state=TaskState.PENDING)], NOW
        )
        assert placed
    assert nodes.read <= 200
    group = [
        build.task(build.service("big"), slot=slot, state=TaskState.PENDING) for slot in range(300)
    ]
    placed, _ = place_tasks(nodes, group, NOW)
    assert len(set(placed.values())) == 300
