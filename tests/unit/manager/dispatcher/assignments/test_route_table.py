"""Follows random changes of the store to the route tables of nodes."""

import itertools
import random
from collections.abc import Iterable

import pytest
from msgspec.structs import replace

from common.model.base import Annotations, Object
from common.model.certificates import Certificate
from common.model.node import Node, NodeState
from common.model.proxy_network import NETWORK_ID, PROXY
from common.model.service import Service
from common.model.task import NetworkAttachment, Task, TaskState
from common.protocol.dispatcher import Assign, EncodedAssign, decode_to_agent, encode
from manager.dispatcher.assignments.assignments import Assignments
from manager.routes import route_table
from manager.specs import revisions
from tests.support import build
from worker.proxy.route_table import RouteTable

NODES = ("n1", "n2")


def service(name: str, route: str = "") -> Service:
    labels = {"shoal.route": route} if route else {}
    return replace(build.service(name, networks=(NETWORK_ID,), labels=labels), id=name)


def task(of: Service, number: int, node: str, desired: TaskState = TaskState.RUNNING) -> Task:
    made = build.task(of, id=f"{of.id}-{number}", slot=number, node=node, desired=desired)
    return replace(
        made,
        status=replace(made.status, state=TaskState.RUNNING),
        service_annotations=Annotations(name=of.spec.name, labels=of.spec.labels),
        networks_attachments=(
            NetworkAttachment(network_id=NETWORK_ID, addresses=(f"10.0.0.{number}/24",)),
        ),
    )


def released(image: str, version: int) -> Service:
    labels = {"shoal.route": "a.test:80"}
    made = build.service(networks=(NETWORK_ID,), labels=labels, image=image, spec_version=version)
    return replace(made, id="web")


def change(rng: random.Random) -> Object:
    name, number = rng.choice("ab"), rng.randint(1, 3)
    desired = rng.choice((TaskState.RUNNING, TaskState.SHUTDOWN))
    return rng.choice(
        (
            service(name, rng.choice(("", f"{name}.test:80"))),
            task(service(name), number, "n2", desired),
            task(service(PROXY), 9, "n1"),
            Certificate(id=f"{name}.test", chain=rng.choice(("", "one", "two")), key="key"),
        )
    )


@pytest.mark.parametrize("seed", range(20))
def test_only_nodes_with_a_proxy_get_the_table_and_it_matches_the_store(seed: int) -> None:
    rng, assignments, table = random.Random(seed), Assignments(route_table.RouteTable), RouteTable()
    store: dict[str, Object] = {}

    def take(node: str, sent: EncodedAssign) -> None:
        assign = decode_to_agent(encode(sent))
        assert isinstance(assign, Assign)
        if assign.routes is not None:
            assert node == "n1"
            table.apply(assign.routes)

    for node in NODES:
        assignments.observe(replace(build.node(node), id=node), removed=False)
        take(node, assignments.subscribe_node(node))
    for _ in range(150):
        changed, removed = change(rng), rng.random() < 0.2
        if not removed:
            store[changed.id] = changed
            assignments.observe(changed, removed=False)
        elif changed.id in store:
            assignments.observe(store.pop(changed.id), removed=True)
        if rng.random() < 0.1:
            take("n1", assignments.subscribe_node("n1"))
        if rng.random() < 0.5:
            continue
        for node, sent in assignments.flush().increments.items():
            take(node, sent)
        if f"{PROXY}-9" in store:
            routes = {route.host: set(route.servers) for route in table.desired_routes({}).routes}
            assert routes == expected(store)
            assert table.certificates == {
                one.id: f"{one.chain}\nkey".encode()
                for one in store.values()
                if isinstance(one, Certificate) and one.chain and one.id in routes
            }


@pytest.mark.parametrize("leaving", [False, True])
@pytest.mark.parametrize(
    ("updates", "port"),
    [
        ([(8000, {})], 8000),
        ([(8000, {"image": "web:2"})], 80),
        ([(8000, {"image": "web:2"}), (9000, {"image": "web:3"})], 80),
        ([(8000, {"image": f"web:2.{n}"}) for n in range(revisions.KEPT + 2)], 80),
        ([(8000, {"constraints": ["node.role==worker"]})], 8000),
        ([(8000, {}), (8000, {"image": "web:2"})], 8000),
        ([(8000, {}), (9000, {"image": "web:2"})], 8000),
    ],
)
def test_a_task_has_the_last_port_that_was_set_for_its_program(updates, port, leaving) -> None:
    web = service("web", "a.test:80")
    old = replace(task(web, 1, "n1"), leaving=leaving)
    for version, (routed, template) in enumerate(updates, 2):
        labels = {"shoal.route": f"a.test:{routed}"}
        new = build.service(networks=(NETWORK_ID,), labels=labels, spec_version=version, **template)
        web = revisions.with_new_revision(web, new.spec, "update", web.created_at)
        web = replace(web, spec_version=new.spec_version)
    leader = route_table.RouteTable(lambda _: [old])
    leader.observe(web, removed=False)
    leader.pop_change()
    assert leader.snapshot.routes["web"][0].servers == (f"10.0.0.1:{port}",)


def test_the_last_task_of_a_release_lingers_and_then_leaves_the_proxies_first() -> None:
    def flush(*changes: Object) -> list[float]:
        for changed in changes:
            assignments.observe(changed, removed=False)
        result = assignments.flush()
        for sent in result.increments.values():
            if sent.routes:
                table.apply(sent.routes)
            stopped.extend(shown.id for shown in sent.tasks if not shown.desired_state.to_run)
        return [hold.linger_s for hold in result.holds]

    def shown() -> tuple[list[int], list[list[int]], bool]:
        [route] = table.service_routes("web")
        releases = [sorted(int(at[7]) for at in servers) for servers in route.releases]
        return [int(at[7]) for at in route.servers], releases, route.awaits_release

    def stop(old: Task) -> Task:
        return replace(old, desired_state=TaskState.SHUTDOWN)

    assignments = Assignments(route_table.RouteTable)
    table = RouteTable()
    stopped: list[str] = []
    assignments.observe(replace(build.node("n1"), id="n1"), removed=False)
    assignments.subscribe_node("n1")
    first = released("web:1", 1)
    second = released("web:2", 2)
    old = [task(first, slot, "n1") for slot in (1, 2)]
    new = [replace(task(second, slot + 2, "n1"), slot=slot) for slot in (1, 2)]
    flush(first, *old, task(service(PROXY), 9, "n1"))
    assert shown() == ([1, 2], [], False)
    held_back = replace(new[0], status=replace(new[0].status, state=TaskState.STARTING))
    flush(second, held_back)
    assert shown() == ([1, 2], [[1, 2]], True)
    assert flush(new[0], stop(old[0])) == [0]
    assert shown() == ([2, 3], [[3], [2]], False)
    assert flush(new[1], stop(old[1])) == [route_table.LINGER_S]
    assert shown() == ([3, 4], [[3, 4], [2]], False)
    assignments.release_delayed_stop(old[1].id)
    assert assignments.is_dirty
    assert (flush(), stopped) == ([0], [])
    assert shown() == ([3, 4], [], False)
    assignments.release_delayed_stop(old[1].id)
    assert (flush(), stopped) == ([], [old[1].id])
    # With stop-first, the last task lingers for less time, and only while another one serves.
    third = released("web:3", 3)
    newest = replace(task(third, 5, "n1"), slot=1)
    assert flush(third, stop(new[0])) == [0]
    assert flush(newest, stop(new[1])) == [route_table.SHORT_LINGER_S]
    assert flush(stop(newest)) == [0]


def step_of_updates(rng: random.Random, store: dict[str, Object], number: int) -> Object:
    """Return a new release, a new task, a task that has got further, or a node that has changed."""
    web, node = store["web"], store["n2"]
    assert isinstance(web, Service)
    assert isinstance(node, Node)
    tasks = [each for each in store.values() if isinstance(each, Task) and each.service_id == "web"]
    unfinished = [each for each in tasks if not each.status.state.has_ended]
    draw = rng.random()
    if draw < 0.1:
        return released(f"web:{rng.randrange(3)}", number)
    if draw < 0.15:
        state = rng.choice((NodeState.READY, NodeState.DOWN))
        return replace(node, status=replace(node.status, state=state))
    if len(unfinished) < 4:
        new = task(web, number, rng.choice(NODES))
        status = replace(new.status, state=TaskState.STARTING)
        return replace(new, slot=rng.randint(1, 2), status=status)
    old = rng.choice(unfinished)
    if draw < 0.5:
        return replace(old, desired_state=TaskState.SHUTDOWN)
    state = TaskState.FAILED if draw < 0.65 else TaskState.RUNNING
    return replace(old, status=replace(old.status, state=state))


@pytest.mark.parametrize("seed", range(10))
def test_during_updates_only_running_tasks_get_requests_and_none_lingers_for_good(
    seed: int,
) -> None:
    def flush() -> None:
        result = assignments.flush()
        delayed.extend(hold.task_id for hold in result.holds)
        for sent in result.increments.values():
            if sent.routes:
                table.apply(sent.routes)
            stopped.update(shown.id for shown in sent.tasks if not shown.desired_state.to_run)

    def task_ids(servers: Iterable[str]) -> set[str]:
        return {"web-" + at.removeprefix("10.0.0.").removesuffix(":80") for at in servers}

    rng, assignments, table = random.Random(seed), Assignments(route_table.RouteTable), RouteTable()
    nodes = [replace(build.node(id), id=id) for id in NODES]
    store = {
        each.id: each for each in (*nodes, released("web:0", 1), task(service(PROXY), 1, "n1"))
    }
    delayed: list[str] = []
    stopped: set[str] = set()
    for each in store.values():
        assignments.observe(each, removed=False)
    for id in NODES:
        assignments.subscribe_node(id)
    for number in range(2, 250):
        changed = step_of_updates(rng, store, number)
        store[changed.id] = changed
        assignments.observe(changed, removed=False)
        if delayed and rng.random() < 0.3:
            assignments.release_delayed_stop(delayed.pop(rng.randrange(len(delayed))))
        if rng.random() < 0.4:
            continue
        flush()
        [route] = table.service_routes("web")
        for id in task_ids(itertools.chain(route.servers, *route.releases)):
            assert assignments.index.tasks[id].status.state is TaskState.RUNNING
            assert id not in stopped
        if number % 10:
            continue
        while delayed:
            assignments.release_delayed_stop(delayed.pop())
            flush()
        anew = route_table.RouteTable(
            assignments.index.serving_tasks, assignments.index.starting_tasks
        )
        anew.observe(store["web"], removed=False)
        anew.pop_change()
        [route] = table.service_routes("web")
        sorted_releases = tuple(tuple(sorted(servers)) for servers in route.releases)
        assert (replace(route, releases=sorted_releases),) == anew.snapshot.routes["web"]
        for each in assignments.index.tasks.values():
            assert each.desired_state.to_run or each.id in stopped


def test_tasks_that_differ_but_need_no_update_are_one_release() -> None:
    web = service("web", "a.test:80")
    placed = build.service(networks=(NETWORK_ID,), constraints=["node.role==worker"])
    earlier = replace(task(web, 1, "n1"), spec=placed.spec.task_template, spec_version=None)
    leader = route_table.RouteTable(lambda _: [earlier, task(web, 2, "n1")])
    leader.observe(web, removed=False)
    leader.pop_change()
    assert leader.snapshot.routes["web"][0].releases == ()


def expected(store: dict[str, Object]) -> dict[str, set[str]]:
    return {
        f"{one.id}.test": {
            f"10.0.0.{own.slot}:80"
            for own in store.values()
            if isinstance(own, Task) and own.service_id == one.id and own.desired_state.to_run
        }
        for one in store.values()
        if isinstance(one, Service) and one.spec.labels
    }
