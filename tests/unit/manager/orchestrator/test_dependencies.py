"""Tests services that depend on other services: start, updates, and the reasons for waiting."""

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace

from common.errors import Invalid
from common.model import extension_labels
from common.model.extension_labels import STACK
from common.model.node import Availability, NodeState
from common.model.service import ReplicatedJob, Service, ServiceMode, UpdateConfig, UpdateStatus
from common.model.task import RestartPolicy, Task, TaskState
from common.reason_codes import Reason
from manager.orchestrator import dependencies
from manager.orchestrator.dependency_index import DependencyIndex
from manager.store.store import View
from manager.store.view import ENTRY_CHANGES_MAX
from tests.support import build
from tests.support.fakes.fake_agents import image_of, running, until
from tests.support.fakes.memory_proposer import memory_store
from tests.unit.manager.orchestrator.conftest import World

FAST = UpdateConfig(parallelism=1, monitor=0)


def depends_on(*what: str) -> dict[str, str]:
    return {extension_labels.DEPENDS_ON: ",".join(what)}


def waiting(view: View, service: Service) -> set[str]:
    """Return the reasons for waiting that the tasks of `service` show."""
    tasks = view.find(Task, service_id=service.id)
    return {task.status.err for task in tasks if task.waits_for}


async def wait_for_reason(world: World, service: Service, text: str) -> None:
    await until(world.store, lambda view: waiting(view, service) == {text}, text)


async def job(world: World, name: str) -> Service:
    spec = build.service(name).spec
    mode = ServiceMode(replicated_job=ReplicatedJob(total_completions=2, max_concurrent=1))
    return await world.services.create(replace(spec, mode=mode))


@pytest.mark.parametrize("everywhere", [False, True])
async def test_a_service_starts_when_all_its_dependencies_are_met(
    full_world: World, everywhere: bool
) -> None:
    wants = depends_on("db:healthy", "init:completed")
    web = await full_world.create(replicas=3, global_=everywhere, labels=wants)
    await wait_for_reason(
        full_world,
        web,
        "waits for service db, which does not exist, service init, which does not exist",
    )
    assert all(task.status.state is TaskState.NEW for task in full_world.tasks(web.id))
    db = await full_world.create("db")
    await wait_for_reason(full_world, web, "waits for service init, which does not exist")
    init = await job(full_world, "init")
    await wait_for_reason(full_world, web, "waits for service init (completed)")
    await full_world.all_running(web, 3)
    done = [task for task in full_world.tasks(init.id) if task.status.state is TaskState.COMPLETE]
    assert len(done) == 2
    assert len(running(full_world.tasks(db.id))) == 1
    assert {task.status.err for task in full_world.tasks(web.id)} == {""}


async def test_more_tasks_than_one_entry_holds_stop_waiting(full_world: World) -> None:
    count = ENTRY_CHANGES_MAX + 20
    web = await full_world.create(replicas=count, labels=depends_on("db"))
    await until(full_world.store, lambda view: view.count(Task) == count, "all tasks")
    await full_world.create("db")
    await full_world.all_running(web, count)
    assert not waiting(full_world.store.view(), web)


async def test_a_new_leader_starts_a_service_whose_dependency_is_met_now(full_world: World) -> None:
    web = await full_world.create(labels=depends_on("db"))
    await wait_for_reason(full_world, web, "waits for service db, which does not exist")
    await full_world.leader.kill()
    await full_world.create("db")
    full_world.leader.start()
    await full_world.all_running(web, 1)


async def test_a_service_waits_until_a_failing_dependency_is_healthy(full_world: World) -> None:
    full_world.agents.fails["bad:1"] = TaskState.FAILED
    web = await full_world.create(labels=depends_on("db:healthy"))
    db = await full_world.create("db", image="bad:1")
    await asyncio.sleep(60)
    assert waiting(full_world.store.view(), web) == {"waits for service db (healthy)"}
    await full_world.update(db, image="good:1")
    await full_world.all_running(web, 1)


@pytest.mark.parametrize("condition", ["started", "healthy", "completed"])
async def test_a_dependency_scaled_to_zero_is_not_waited_for(
    full_world: World, condition: str
) -> None:
    await full_world.create("db", replicas=0)
    web = await full_world.create(labels=depends_on(f"db:{condition}", "other"))
    await wait_for_reason(full_world, web, "waits for service other, which does not exist")
    await full_world.create("other")
    await full_world.all_running(web, 1)


async def test_a_dependency_is_completed_if_its_tasks_ended_without_an_error(
    full_world: World,
) -> None:
    full_world.agents.fails["once:1"] = TaskState.COMPLETE
    web = await full_world.create(labels=depends_on("init:completed"))
    never = RestartPolicy(condition="none")
    await full_world.create("init", image="once:1", replicas=2, restart=never)
    await full_world.all_running(web, 1)


async def test_if_a_dependency_is_lost_only_new_tasks_wait(full_world: World) -> None:
    """The node of db is lost. The task of web continues. A new one waits until db runs again."""
    db = await full_world.create("db", constraints=["node.hostname==n1"])
    web = await full_world.create(
        labels=depends_on("db:healthy"), constraints=["node.hostname==n2"]
    )
    await full_world.all_running(web, 1)
    await full_world.node("n1", state=NodeState.DOWN)
    await asyncio.sleep(30)
    assert len(running(full_world.tasks(web.id))) == 1
    task = running(full_world.tasks(web.id))[0]
    status = replace(task.status, state=TaskState.FAILED)
    await full_world.put(replace(task, status=status))
    await wait_for_reason(full_world, web, "waits for service db (healthy)")
    await full_world.node("n1", state=NodeState.READY)
    await full_world.all_running(db, 1)
    await full_world.all_running(web, 1)


async def test_a_service_is_updated_after_its_dependency(full_world: World) -> None:
    """The old tasks of web run until the update of db is complete, and web shows the reason."""
    slow = UpdateConfig(parallelism=1, delay=20 * 10**9, monitor=0)
    db = await full_world.create("db", replicas=3, update=slow)
    web = await full_world.create(replicas=2, labels=depends_on("db:healthy"), update=FAST)
    await full_world.all_running(web, 2)
    await full_world.update(db, image="db:2")
    await full_world.update(web, image="web:2")
    await full_world.state(db, "updating")
    service = await full_world.state(web, "updating")
    assert service.update_status is not None
    assert service.update_status.message == "update waits for the update of service db"
    seen: list[str] = []
    with full_world.store.watch() as watcher:
        await full_world.state(web, "completed")
        for event in watcher.take_events():
            if isinstance(event.object, Service) and event.object.update_status:
                seen.append(f"{event.object.spec.name} {event.object.update_status.state}")
            elif isinstance(event.object, Task) and image_of(event.object) == "web:2":
                seen.append("web:2")
    assert seen.index("db completed") < seen.index("web:2")
    assert len(running(full_world.tasks(web.id), "web:2")) == 2


async def test_a_task_that_fails_during_an_update_of_the_dependency_is_replaced(
    full_world: World,
) -> None:
    slow = UpdateConfig(parallelism=1, delay=600 * 10**9, monitor=0)
    db = await full_world.create("db", replicas=3, update=slow)
    web = await full_world.create(replicas=1, labels=depends_on("db:healthy"), update=FAST)
    await full_world.all_running(web, 1)
    await full_world.update(db, image="db:2")
    await full_world.state(db, "updating")
    task = running(full_world.tasks(web.id))[0]
    await full_world.put(replace(task, status=replace(task.status, state=TaskState.FAILED)))
    began = full_world.now
    await until(full_world.store, lambda view: task not in running(view.find(Task)), "it failed")
    await full_world.all_running(web, 1)
    assert full_world.now - began < 10


async def test_dependency_cycles_are_refused(full_world: World) -> None:
    with pytest.raises(Invalid, match="a -> a is a cycle"):
        await full_world.create("a", labels=depends_on("a"))
    await full_world.create("a", labels=depends_on("b"))
    b = await full_world.create("b", labels=depends_on("c:healthy", "z"))
    with pytest.raises(Invalid, match="depends_on: c -> a -> b -> c is a cycle"):
        await full_world.create("c", labels=depends_on("a"))
    with pytest.raises(Invalid, match="b -> a -> b is a cycle"):
        await full_world.update(b, labels=depends_on("a"))
    await full_world.create("c")


def test_a_dependency_in_a_stack_can_use_the_name_from_the_stack_file() -> None:
    spec = build.service("s_web", labels={STACK: "s", **depends_on("DB")}).spec
    assert dependencies.dependency_names(spec) == ["s_db", "db"]


@pytest.mark.parametrize("text", ["db:ready", ":healthy", "db,db:started"])
async def test_invalid_dependency_labels_are_refused(full_world: World, text: str) -> None:
    with pytest.raises(Invalid, match=r"label shoal.depends_on: "):
        await full_world.create(labels=depends_on(text))


async def test_a_service_without_dependencies_waits_for_nothing(world: World) -> None:
    spec: Any = build.service("a").spec
    assert (
        dependencies.wait_reasons(world.store.view(), Service(id="a", spec=spec))
        is dependencies.NOTHING
    )


@pytest.mark.parametrize(
    ("state", "waits"),
    [("", True), ("updating", True), ("paused", False), ("rollback_paused", False)],
)
async def test_an_update_waits_for_its_dependencys_update_unless_that_is_paused(
    state: str, waits: bool
) -> None:
    """A paused update may never continue."""
    old, new = build.service("db", image="db:1"), build.service("db", image="db:2")
    status = UpdateStatus(state=state) if state else None
    node, web = build.node("n1"), build.service("web", labels=depends_on("db"))
    task = build.task(old, node=node, state=TaskState.RUNNING)
    store = memory_store()
    await store.update(lambda tx: [tx.put(each) for each in (node, old, web, task)])
    await store.update(lambda tx: tx.put(replace(new, update_status=status)))
    told = "waits for the update of service db" if waits else ""
    reason = Reason.DEPENDENCY if told else Reason.NONE
    expected = dependencies.WaitReasons(update=told, update_reason=reason)
    assert dependencies.wait_reasons(store.view(), web) == expected


async def test_a_command_that_has_completed_counts_as_started(full_world: World) -> None:
    full_world.agents.fails["once:1"] = TaskState.COMPLETE
    await full_world.create("init", image="once:1", restart=RestartPolicy(condition="none"))
    await asyncio.sleep(60)
    web = await full_world.create(labels=depends_on("init"))
    await full_world.all_running(web, 1)


def test_a_service_that_names_a_dependency_twice_can_be_removed() -> None:
    web = build.service("app_web", labels={STACK: "app"} | depends_on("db", "app_db:healthy"))
    index = DependencyIndex()
    index.put(web)
    index.remove(web.id)
    assert index.by_name == {}


async def test_a_long_wait_for_a_dependency_does_not_fail_an_update(full_world: World) -> None:
    web = await full_world.create(replicas=2)
    await full_world.all_running(web, 2)
    more = build.service("web", replicas=3).spec.mode
    await full_world.update(web, image="web:2", mode=more, labels=depends_on("db:healthy"))
    await asyncio.sleep(15 * 60)
    await full_world.create("db")
    await full_world.state(web, "completed")
    assert full_world.images(web) == ["web:2"] * 3


async def test_an_old_global_task_on_a_paused_node_holds_up_no_update(world: World) -> None:
    agent = await world.create("agent", global_=True)
    web = await world.create(labels=depends_on("agent"))
    await world.all_running(agent, 3)
    await world.all_running(web, 1)
    await world.node("n3", availability=Availability.PAUSE)
    await world.update(agent, image="agent:2")
    await world.state(agent, "completed")
    await world.update(web, image="web:2")
    await world.state(web, "completed")
