"""Tests the rows of the web console, and which changes are sent to it."""

import pytest
from msgspec.structs import replace

from common.model.node import NodeState
from common.model.service import UpdateStatus
from common.model.task import TaskState
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.diagnosis.console_overview import KINDS, ConsoleOverview
from manager.history.timeline import TimelineEntry
from tests.support import build
from tests.support.fakes.memory_proposer import START, LoopClock, memory_store


@pytest.fixture
async def update_after():
    """Return a function that changes objects, and returns what the console gets then."""
    store = memory_store()
    web = build.service("web", replicas=2, labels={"com.docker.stack.namespace": "shop"})
    running = build.task(web, slot=1, node="m1", state=TaskState.RUNNING)
    await store.update(
        lambda tx: [tx.put(item) for item in (build.node("m1", cpus=4), web, running)]
    )
    with store.watch(kinds=KINDS) as watcher:
        overview = ConsoleOverview(store.view())

        async def change(*objects, remove=(), history=()):
            def write(tx):
                for item in objects:
                    tx.put(item)
                for item in remove:
                    tx.delete(type(item), item.id)

            if objects or remove:
                await store.update(write)
            overview.on_events(watcher.take_events())
            return await overview.collect_changes(
                ClusterSnapshot(store.view(), LoopClock().now(), history=history)
            )

        yield change
    await store.close()


async def test_the_console_first_gets_all_rows_and_then_only_changes(update_after):
    first = await update_after()
    assert first.complete
    [web] = first.services
    assert (web.name, web.stack, web.running, web.wanted) == ("web", "shop", 1, 2)
    [node] = first.nodes
    assert (node.name, node.tasks, node.cpus) == ("m1", 1, 4)
    assert [problem.text for problem in first.problems] == ["1 of 2 tasks running"]
    assert not (await update_after()).has_changes

    service = build.service("web", replicas=2)
    second = build.task(service, slot=2, node="m1", state=TaskState.RUNNING)
    then = await update_after(second)
    assert not then.complete
    assert [row.running for row in then.services] == [2]
    assert [row.tasks for row in then.nodes] == [2]
    assert then.problems == ()


async def test_failures_disappear_from_the_console_after_an_hour(update_after):
    """Then they are not in the timeline any more, but nothing changes in the store."""
    failure = TimelineEntry(
        at=START, first_at=START, index=1, kind="service", id=build.service("web").id, name="web",
        severity="error", text="a task failed", node_id="m1",
    )  # fmt: skip
    [problem] = (await update_after(history=[failure])).problems
    assert problem.tried.startswith("1 failure in the last hour")
    then = await update_after()
    assert [problem.tried for problem in then.problems] == [""]
    assert not then.services


async def test_the_console_gets_the_ids_of_removed_services(update_after):
    await update_after()
    db = build.service("db", replicas=0)
    assert [row.name for row in (await update_after(db)).services] == ["db"]
    then = await update_after(remove=[db])
    assert (then.services, then.removed, then.problems) == ((), (db.id,), None)


async def test_a_lost_node_is_shown_as_down_with_its_problems(update_after):
    await update_after()
    node = build.node("m1")
    then = await update_after(replace(node, status=replace(node.status, state=NodeState.DOWN)))
    assert [row.state for row in then.nodes] == ["down"]
    assert [problem.text for problem in then.problems] == ["is down", "0 of 2 tasks running"]


async def test_a_lost_node_changes_the_rows_of_its_services(update_after):
    await update_after()
    node = build.node("m1", cpus=4)
    lost = replace(node, status=replace(node.status, state=NodeState.DOWN))
    [web] = (await update_after(lost)).services
    assert (web.running, web.wanted) == (0, 2)


async def test_a_row_says_whether_its_service_depends_on_the_proxy(update_after) -> None:
    changes = await update_after(build.service("site", labels={"shoal.route": "a.test:80"}))
    assert {row.name: row.routed for row in changes.services} == {"web": False, "site": True}


async def test_a_waiting_update_becomes_a_problem_when_its_dependency_fails(update_after):
    db, web = build.service("db"), build.service("web", labels={"shoal.depends_on": "db:healthy"})
    web = replace(web, update_status=UpdateStatus(state="updating"))
    first = await update_after(db, web, build.task(db, node="m1", state=TaskState.STARTING))
    assert [problem.name for problem in first.problems] == ["db"]
    then = await update_after(build.task(db, node="m1", state=TaskState.FAILED))
    assert [problem.name for problem in then.problems] == ["db", "web"]
