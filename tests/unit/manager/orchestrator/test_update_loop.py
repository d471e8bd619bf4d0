"""Tests rolling updates in a cluster of fake agents."""

import asyncio
import random
from typing import Any

import pytest
from msgspec.structs import replace

from common.ids import IdGenerator
from common.model import extension_labels
from common.model.base import Version
from common.model.cluster import ClusterSpec, TaskDefaults
from common.model.mounts import Mount
from common.model.network import Network
from common.model.node import NodeState
from common.model.service import EndpointSpec, ReplicatedService, Service, ServiceMode, UpdateConfig
from common.model.task import (
    SECOND,
    ContainerSpec,
    LogDriver,
    Placement,
    PortConfig,
    RestartPolicy,
    Task,
    TaskState,
)
from manager.api.networks import Networks
from manager.store.store import View
from tests.support import build
from tests.support.fakes.fake_agents import image_of, running, until
from tests.unit.manager.orchestrator.conftest import World
from worker.agent import not_listening_status

FAST = UpdateConfig(parallelism=1, monitor=SECOND // 2)


class Watch:
    """Records the smallest and the largest number of running tasks of a service."""

    def __init__(self, world: World, service: Service) -> None:
        self._world, self._id = world, service.id
        self.least = self.most = len(running(world.tasks(service.id)))

    async def __aenter__(self) -> "Watch":
        self._task = asyncio.get_running_loop().create_task(self._run())
        return self

    async def __aexit__(self, *exc: object) -> None:
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)

    async def _run(self) -> None:
        with self._world.store.watch() as watcher:
            while True:
                count = len(running(self._world.tasks(self._id)))
                self.least, self.most = min(self.least, count), max(self.most, count)
                await watcher.wait(None)
                watcher.take_events()


async def create_running(world: World, count: int, config: UpdateConfig, **more: object) -> Service:
    """Create a service, and wait until all its replicas run."""
    service = await world.create(replicas=count, update=config, **more)
    await world.all_running(service, count)
    return service


async def test_an_update_replaces_five_tasks_at_a_time(world: World) -> None:
    """So 20 replicas take little more than 2 seconds, because each task takes 0.4 s to stop."""
    web = await create_running(world, 20, UpdateConfig(parallelism=5, monitor=0))
    began = world.now
    async with Watch(world, web) as watch:
        await world.update(web, image="web:2")
        done = await world.state(web, "completed")
    assert world.now - began < 3.0
    assert watch.least == 15
    assert world.images(web) == ["web:2"] * 20
    assert done.update_status is not None
    assert done.update_status.message == "update completed"
    assert done.update_status.completed_at is not None


@pytest.mark.parametrize(("action", "end"), [("pause", "paused"), ("continue", "completed")])
async def test_an_old_task_continues_if_nodes_reject_the_new_task(
    world: World, action: str, end: str
) -> None:
    """For example, a node rejects a task if a directory is missing."""
    world.agents.fails["bad"] = TaskState.REJECTED
    world.agents.fails_in_preparation = True
    config = UpdateConfig(parallelism=1, failure_action=action, monitor=0)
    web = await create_running(world, 3, config, restart=RestartPolicy(delay=SECOND))
    async with Watch(world, web) as watch:
        await world.update(web, image="bad")
        await asyncio.sleep(30)
        service = await world.state(web, end)
    assert watch.least == 3
    assert service.update_status is not None
    await world.update(web, image="web:2")
    await world.state(web, "completed")
    await world.all_running(web, 3, "web:2")


async def test_with_start_first_the_number_of_running_tasks_never_drops(world: World) -> None:
    web = await create_running(
        world, 4, UpdateConfig(parallelism=0, order="start-first", monitor=0)
    )
    async with Watch(world, web) as watch:
        await world.update(web, image="web:2")
        await world.state(web, "completed")
    assert watch.least == 4
    await world.all_running(web, 4, "web:2")


PG = "/var/lib/postgresql/data"


@pytest.mark.parametrize(
    ("image", "target", "settings", "most"),
    [
        ("postgres:17", PG, {}, 1),
        ("postgres:18", "/var/lib/postgresql", {}, 1),
        ("mariadb", "/named/in/my-cnf", {}, 1),
        ("shop-db", PG, {}, 1),
        ("shop-db", "/pg", {"env": ("PGDATA=/pg/17",)}, 1),
        ("redis", "/data", {"args": ("sh", "-c", "redis-server --requirepass $WORD")}, 1),
        ("shop-db", "/db", {"command": ("sh", "-c", "chown a /db && exec /bin/mongod")}, 1),
        ("shop-db", "/db", {"command": ("docker-entrypoint.sh", "postgres")}, 1),
        ("postgres:17", PG, {"label": "shared"}, 2),
        ("postgres:17", "/dumps", {"args": ("pg_dump", "-h", "postgres")}, 2),
        ("web:1", "/data", {"args": ("wait-for-it.sh", "postgres:5432", "--", "serve")}, 2),
    ],
)
async def test_a_database_stops_first_whatever_its_order(world, image, target, settings, most):
    settings = dict(settings)
    labels = {extension_labels.VOLUMES: settings.pop("label", "home")}
    mounts = (Mount(type="volume", source="rows", target=target),)
    container = ContainerSpec(image=image, mounts=mounts, **settings)
    config = UpdateConfig(order="start-first", monitor=0)
    db = await create_running(world, 1, config, container_spec=container, labels=labels)
    async with Watch(world, db) as watch:
        await world.update(db, image="own-build:2")
        await world.state(db, "completed")
    assert watch.least == most - 1
    assert watch.most <= most


async def test_an_update_waits_for_its_delay_after_each_task(world: World) -> None:
    web = await create_running(world, 3, UpdateConfig(parallelism=1, delay=10 * SECOND, monitor=0))
    began = world.now
    await world.update(web, image="web:2")
    await world.all_running(web, 3, "web:2")
    assert 20 < world.now - began < 23


async def test_the_monitor_time_delays_only_the_completion_of_an_update(world: World) -> None:
    web = await create_running(world, 3, UpdateConfig(parallelism=1, monitor=60 * SECOND))
    began = world.now
    await world.update(web, image="web:2")
    await world.all_running(web, 3, "web:2")
    assert world.now - began < 3
    await world.state(web, "completed")
    assert 60 < world.now - began < 63


async def test_a_forced_update_replaces_all_tasks(world: World) -> None:
    web = await create_running(world, 2, FAST)
    before = {task.id for task in running(world.tasks())}
    await world.update(web, task={"force_update": 1})
    await world.state(web, "completed")
    assert not before & {task.id for task in running(world.tasks())}


async def test_an_update_is_paused_after_the_first_failure(world: World) -> None:
    """No other slot is changed until the next update."""
    world.agents.fails["bad"] = TaskState.REJECTED
    web = await create_running(world, 4, FAST)
    await world.update(web, image="bad")
    paused = await world.state(web, "paused")
    assert paused.update_status is not None
    assert paused.update_status.message.startswith(
        "update paused due to failure or early termination of task "
    )
    await asyncio.sleep(120)
    assert world.images(web) == ["web:1"] * 4  # the new spec has never started in its slot
    assert {task.slot for task in world.tasks() if image_of(task) == "bad"} == {1}
    await world.update(web, image="web:3")
    await world.state(web, "completed")
    assert world.images(web) == ["web:3"] * 4


@pytest.mark.parametrize("order", ["stop-first", "start-first"])
async def test_a_crash_spares_the_replica_whose_successor_is_still_being_prepared(
    world: World, monkeypatch: pytest.MonkeyPatch, order: str
) -> None:
    web = await create_running(world, 2, UpdateConfig(order=order))
    usual = world.agents._next

    def slow(view: View, task: Task) -> tuple[TaskState, float]:
        state, wait_s = usual(view, task)
        return state, 2.0 if task.status.state is TaskState.ASSIGNED else wait_s

    def new_tasks() -> list[Task]:
        return [task for task in world.tasks() if image_of(task) == "web:2"]

    monkeypatch.setattr(world.agents, "_next", slow)
    await world.update(web, image="web:2")
    await until(world.store, lambda _: len(new_tasks()) == 2, "the update is at the second slot")
    [first] = running(new_tasks())
    failed = replace(first.status, state=TaskState.FAILED)
    await world.put(replace(first, status=failed))
    await world.state(web, "paused")
    await asyncio.sleep(120)
    assert sorted(world.images(web)) == ["web:1", "web:2"]
    await world.update(web)
    await world.state(web, "completed")
    assert world.images(web) == ["web:2"] * 2


async def test_an_update_without_changes_resumes_a_paused_update(world: World) -> None:
    world.agents.fails["bad"] = TaskState.FAILED
    web = await create_running(world, 2, FAST, restart=RestartPolicy(delay=SECOND))
    await world.update(web, image="bad")
    await world.state(web, "paused")
    del world.agents.fails["bad"]
    await world.update(web)
    await world.state(web, "completed")
    assert world.images(web) == ["bad"] * 2


async def test_an_update_with_failure_action_continue_ignores_failures(world: World) -> None:
    world.agents.fails["bad"] = TaskState.FAILED
    config = replace(FAST, failure_action="continue")
    web = await create_running(world, 4, config, restart=RestartPolicy(condition="none"))
    await world.update(web, image="bad")
    await world.state(web, "completed")
    assert world.images(web) == []


async def test_start_first_keeps_the_old_task_if_the_new_one_fails(world: World) -> None:
    world.agents.fails["bad"] = TaskState.FAILED
    for action in ("pause", "continue"):
        config = replace(FAST, failure_action=action, order="start-first")
        web = await world.create(f"web-{action}", replicas=3, update=config)
        await world.all_running(web, 3)
        async with Watch(world, web) as watch:
            await world.update(web, image="bad")
            await asyncio.sleep(100)
        assert watch.least == 3
        assert world.images(web) == ["web:1"] * 3


async def test_an_update_to_a_failing_image_is_rolled_back(world: World) -> None:
    world.agents.fails["bad"] = TaskState.FAILED
    config = replace(FAST, failure_action="rollback", parallelism=2)
    web = await create_running(world, 6, config)
    async with Watch(world, web) as watch:
        await world.update(web, image="bad")
        done = await world.state(web, "rollback_completed")
    assert world.images(web) == ["web:1"] * 6
    assert watch.least == 4
    assert done.previous_spec is None
    causes = [revision.cause for revision, _ in world.services.history(web.id)]
    assert causes == ["rollback of a failed update", "update", "create"]
    ids = {task.id for task in running(world.tasks())}
    await asyncio.sleep(100)
    assert ids == {task.id for task in running(world.tasks())}


@pytest.mark.parametrize(
    ("change", "replicas"),
    [
        pytest.param(
            {"mode": ServiceMode(replicated=ReplicatedService(replicas=5))}, 5, id="replicas"
        ),
        pytest.param({"labels": {"a": "b"}}, 4, id="a label"),
        pytest.param(
            {"update_config": replace(FAST, failure_action="rollback", parallelism=2)},
            4,
            id="a faster update",
        ),
    ],
)
async def test_a_failed_update_is_rolled_back_even_if_the_spec_changed_since(
    world: World, change: dict[str, Any], replicas: int
) -> None:
    """A failed update returns to the earlier image, and keeps the newest number of replicas."""
    config = replace(FAST, failure_action="rollback", delay=5 * SECOND)
    web = await create_running(world, 4, config)
    await world.update(web, image="web:2")
    await until(world.store, lambda view: "web:2" in world.images(web), "the update begins")
    await world.update(web, **change)
    world.agents.fails["web:2"] = TaskState.FAILED
    await world.state(web, "rollback_completed")
    await world.all_running(web, replicas, "web:1")


async def test_scaling_a_service_does_not_resume_its_paused_update(world: World) -> None:
    """A rollback is still possible, and the new replica has the version that works."""
    world.agents.fails["bad"] = TaskState.FAILED
    web = await create_running(world, 4, FAST)
    await world.update(web, image="bad")
    await world.state(web, "paused")
    await world.update(web, mode=ServiceMode(replicated=ReplicatedService(replicas=5)))
    await asyncio.sleep(60)
    assert world.images(web) == ["web:1"] * 4
    now = world.services.get(web.id)
    assert now.update_status is not None
    assert now.update_status.state == "paused"
    await world.services.update(web.id, now.version.index, now.spec, "previous")
    await world.all_running(web, 5, "web:1")


async def test_while_an_update_is_paused_ended_tasks_restart_with_their_old_spec(
    world: World,
) -> None:
    world.agents.fails["bad"] = TaskState.FAILED
    web = await create_running(world, 6, FAST)
    await world.update(web, image="bad")
    await world.state(web, "paused")
    await world.node("n1", state=NodeState.DOWN)
    await world.all_running(web, 5, "web:1")
    task = running(world.tasks(web.id))[0]
    await world.put(replace(task, status=replace(task.status, state=TaskState.FAILED)))
    await until(world.store, lambda view: len(running(world.tasks(web.id))) == 4, "it has ended")
    await world.all_running(web, 5, "web:1")
    await world.update(web, image="web:2")
    await world.all_running(web, 6, "web:2")


async def test_restart_attempts_are_limited_while_an_update_is_paused(world: World) -> None:
    """This includes tasks that the update has not reached."""
    world.agents.fails["bad"] = TaskState.FAILED
    once = RestartPolicy(condition="any", delay=SECOND, max_attempts=1)
    web = await create_running(world, 3, FAST, restart=once)
    await world.update(web, image="bad")
    await world.state(web, "paused")
    world.agents.fails["web:1"] = TaskState.FAILED
    slot = (web.id, running(world.tasks(web.id))[0].slot)
    for task in running(world.tasks(web.id)):
        await world.put(replace(task, status=replace(task.status, state=TaskState.FAILED)))
    await asyncio.sleep(60)
    assert len(world.store.view().find(Task, slot=slot)) == 2


async def test_after_two_failed_updates_the_spec_before_both_is_restored(world: World) -> None:
    world.agents.fails |= {"bad": TaskState.FAILED, "worse": TaskState.FAILED}
    web = await create_running(world, 3, FAST)
    await world.update(web, image="bad")
    await world.state(web, "paused")
    await world.update(web, image="worse", update_config=replace(FAST, failure_action="rollback"))
    await world.state(web, "rollback_completed")
    await world.all_running(web, 3, "web:1")


async def test_a_rollback_is_paused_if_another_service_has_its_port_by_now(world: World) -> None:
    def on(port: int) -> EndpointSpec:
        return EndpointSpec(mode="vip", ports=(PortConfig(target_port=80, published_port=port),))

    world.agents.fails["bad"] = TaskState.FAILED
    config = replace(FAST, failure_action="rollback")
    web = await create_running(world, 2, config, ports=on(8080).ports)
    await world.update(web, image="bad", endpoint_spec=on(8081))
    await world.create("other", ports=on(8080).ports)
    paused = await world.state(web, "paused")
    assert paused.update_status is not None
    assert "port '8080' is already in use by service other" in paused.update_status.message
    assert paused.spec.endpoint_spec == on(8081)
    assert world.images(web) == ["web:1"]


async def test_a_rollback_is_paused_if_its_network_was_removed(world: World) -> None:
    networks = Networks(world.store, IdGenerator(random.Random(3)))
    front = await networks.create(build.network("front").spec)
    world.agents.fails["bad"] = TaskState.FAILED
    config = replace(FAST, parallelism=0)
    web = await create_running(world, 2, config, networks=["front"])
    await world.update(web, image="bad", task={"networks": ()})
    await world.state(web, "paused")
    await networks.remove("front")
    await until(world.store, lambda view: view.get(Network, front.id) is None, "it is gone")
    config = replace(config, failure_action="rollback")
    await world.update(web, task={"force_update": 1}, update_config=config)
    paused = await world.state(web, "paused")
    assert paused.update_status is not None
    assert f"network {front.id} was removed meanwhile" in paused.update_status.message


async def test_a_rollback_keeps_the_autoscaled_number_of_replicas(world: World) -> None:
    world.agents.fails["bad"] = TaskState.FAILED
    rule = {extension_labels.AUTOSCALE: "1-9", extension_labels.AUTOSCALE_CPU: "0.5"}
    web = await create_running(world, 2, replace(FAST, failure_action="rollback"), labels=rule)
    changed = await world.update(web, image="bad")
    mode = ServiceMode(replicated=ReplicatedService(replicas=5))
    # autoscaling changes the spec in this way
    await world.put(replace(changed, spec=replace(changed.spec, mode=mode)))
    await world.state(web, "rollback_completed")
    await world.all_running(web, 5, "web:1")
    now = world.services.get(web.id)
    back = await world.services.update(web.id, now.version.index, web.spec, rollback_to=2)
    assert back.spec.mode == mode


async def test_a_rollback_that_fails_is_paused(world: World) -> None:
    """A rollback is never rolled back itself."""
    world.agents.fails["bad"] = TaskState.FAILED
    web = await create_running(world, 3, replace(FAST, failure_action="rollback"))
    world.agents.fails["web:1"] = TaskState.FAILED
    await world.update(web, image="bad")
    paused = await world.state(web, "rollback_paused")
    assert paused.update_status is not None
    assert paused.update_status.message.startswith("rollback paused due to failure")
    await asyncio.sleep(100)
    assert world.images(web) == ["web:1"] * 2


async def test_an_update_tolerates_failures_up_to_the_maximum_ratio(world: World) -> None:
    """2 of 5 tasks fail, which a ratio of 0.4 allows. A third failure would be too many."""
    world.agents.fails["bad"] = TaskState.FAILED
    config = replace(FAST, failure_action="rollback", max_failure_ratio=0.4)
    web = await create_running(world, 5, config, restart=RestartPolicy(delay=30 * SECOND))
    await world.update(web, image="bad")

    def two_failed(view: View) -> bool:
        return sum(task.status.state is TaskState.FAILED for task in view.find(Task)) == 2

    await until(world.store, two_failed, "two fail")
    del world.agents.fails["bad"]
    await world.state(web, "completed")
    await world.all_running(web, 5, "bad")


async def test_a_failure_after_the_monitor_time_does_not_fail_the_update(world: World) -> None:
    web = await create_running(
        world, 3, UpdateConfig(parallelism=1, delay=5 * SECOND, monitor=SECOND)
    )
    await world.update(web, image="web:2")
    await asyncio.sleep(10)
    first = min(running(world.tasks(), "web:2"), key=lambda task: task.created_at)
    assert world.now > 8
    await world.crash(first)
    await world.state(web, "completed")


async def test_a_second_update_replaces_the_first(world: World) -> None:
    web = await create_running(world, 10, replace(FAST, parallelism=2))
    async with Watch(world, web) as watch:
        await world.update(web, image="web:2")
        await until(world.store, lambda view: "web:2" in world.images(web), "the first begins")
        await world.update(web, image="web:3")
        await world.state(web, "completed")
    assert world.images(web) == ["web:3"] * 10
    assert watch.least >= 8


async def test_a_rollback_during_an_update_keeps_tasks_with_the_old_spec(world: World) -> None:
    web = await create_running(world, 6, FAST)
    ids = {task.slot: task.id for task in running(world.tasks())}
    await world.update(web, image="web:2")
    await until(world.store, lambda view: world.images(web).count("web:2") == 2, "two are new")
    await world.services.update(
        web.id, world.services.get(web.id).version.index, web.spec, "previous"
    )
    await world.state(web, "rollback_completed")
    assert world.images(web) == ["web:1"] * 6
    same = [task for task in running(world.tasks()) if ids[task.slot] == task.id]
    assert len(same) >= 3
    service = world.services.get(web.id)
    assert service.previous_spec is not None


async def test_new_leaders_continue_an_update_within_its_parallelism(world: World) -> None:
    web = await create_running(world, 10, replace(FAST, parallelism=2))
    async with Watch(world, web) as watch:
        await world.update(web, image="web:2")
        for _ in range(10):
            await asyncio.sleep(0.2)
            await world.leader.kill()
            world.leader.start()
        await world.state(web, "completed")
    assert watch.least == 8
    assert world.images(web) == ["web:2"] * 10


async def test_an_update_is_paused_if_its_new_task_finds_no_node_in_10_minutes(
    world: World,
) -> None:
    web = await create_running(world, 3, FAST)
    world.agents.full = True
    await world.update(web, image="web:2")
    began = world.now
    paused = await world.state(web, "paused")
    assert 600 <= world.now - began < 605
    assert paused.update_status is not None
    assert "did not run within 10 minutes" in paused.update_status.message
    assert world.images(web) == ["web:1"] * 3


@pytest.mark.parametrize("replicas", [2, 300])
async def test_an_update_is_rolled_back_if_a_routed_port_stays_closed(
    world: World, replicas: int
) -> None:
    config = replace(FAST, failure_action="rollback", order="start-first")
    web = await create_running(world, replicas, config)
    world.agents.starts_s = 3600
    await world.update(web, image="deaf")
    await asyncio.sleep(not_listening_status.LIMIT_S)
    [task] = [one for one in world.tasks(web.id) if one.status.state < TaskState.RUNNING]
    for message, err in (
        (not_listening_status.WAITING, ""),
        (not_listening_status.OVERDUE, "port 8000 is closed"),
    ):
        status = replace(task.status, state=TaskState.STARTING, message=message, err=err)
        await world.put(replace(world.store.view().get(Task, task.id), status=status))
        await asyncio.sleep(1)
    after = world.store.view().get(Service, web.id)
    assert after.update_status.state.startswith("rollback")
    assert world.images(web) == ["web:1"] * replicas


async def test_an_update_waits_only_a_minute_until_an_old_task_stops(world: World) -> None:
    """The two tasks are replaced one after the other, so the update takes two minutes."""
    web = await create_running(world, 2, FAST)
    world.agents.stops_s = None
    began = world.now
    await world.update(web, image="web:2")
    await world.all_running(web, 2, "web:2")
    assert 120 <= world.now - began < 125


async def test_new_placement_rules_replace_only_tasks_that_no_longer_match(world: World) -> None:
    await world.node("n1", labels={"disk": "ssd"})
    await world.node("n2", labels={"disk": "ssd"})
    web = await create_running(world, 3, FAST)
    kept = {task.id for task in running(world.tasks()) if task.node_id != "n3"}
    wanted = Placement(constraints=("node.labels.disk == ssd",))
    await world.update(web, task={"placement": wanted})
    await world.state(web, "completed")
    now = running(world.tasks())
    assert kept < {task.id for task in now}
    assert {task.node_id for task in now} == {"n1", "n2"}


async def test_a_change_of_published_ports_replaces_no_tasks(world: World) -> None:
    """Only ports with mode=host are part of a container."""
    web = await create_running(world, 2, FAST)
    ids = {task.id for task in running(world.tasks())}
    mesh = build.service(ports=[PortConfig(target_port=80, published_port=8080)]).spec
    await world.update(web, endpoint_spec=mesh.endpoint_spec)
    await asyncio.sleep(10)
    assert ids == {task.id for task in running(world.tasks())}
    host = build.service(ports=[PortConfig(target_port=80, publish_mode="host")]).spec
    await world.update(web, endpoint_spec=host.endpoint_spec)
    await world.state(web, "completed")
    assert not ids & {task.id for task in running(world.tasks())}


async def test_a_new_log_driver_of_the_cluster_is_used_for_new_tasks_only(world: World) -> None:
    web = await create_running(world, 1, FAST)
    driver = LogDriver(name="json-file", options={"max-size": "1m"})
    spec = ClusterSpec(name="default", task_defaults=TaskDefaults(log_driver=driver))
    await world.put(build.cluster(spec=spec))
    await world.update(web, mode=ServiceMode(replicated=ReplicatedService(replicas=2)))
    await world.all_running(web, 2)
    assert {task.slot: task.spec.log_driver for task in running(world.tasks())} == {
        1: None,
        2: driver,
    }


@pytest.mark.parametrize("seed", range(5))
async def test_an_update_completes_even_if_nodes_fail_and_return(world: World, seed: int) -> None:
    """Each slot has one new task at the end."""
    web = await create_running(world, 9, replace(FAST, parallelism=3, failure_action="continue"))
    await world.update(web, image="web:2")
    for number in range(6):
        await asyncio.sleep(0.1 + 0.17 * seed)
        state = NodeState.DOWN if number % 2 == 0 else NodeState.READY
        await world.node(f"n{1 + (number // 2 + seed) % 3}", state=state)
        if number == 3:
            await world.leader.kill()
            world.leader.start()
    await world.state(web, "completed")
    await world.all_running(web, 9, "web:2")
    slots = sorted(task.slot for task in running(world.tasks()))
    assert slots == list(range(1, 10))


async def test_a_skipped_replica_waits_for_its_turn_when_its_node_comes_back(world: World) -> None:
    """The node prepares the new task of such a replica while the update is busy with another."""
    web = await create_running(world, 3, FAST)
    world.agents.starts_s = 20
    async with Watch(world, web) as watch:
        await world.update(web, image="web:2")
        await asyncio.sleep(5)
        [starting] = [task for task in world.tasks(web.id) if image_of(task) == "web:2"]
        serving = running(world.tasks(web.id))[0]
        late = replace(
            starting,
            id="late",
            name="",
            version=Version(),
            slot=serving.slot,
            node_id=serving.node_id,
            desired_state=TaskState.READY,
            status=replace(starting.status, state=TaskState.ASSIGNED),
        )
        await world.store.update(lambda tx: tx.put(late))
        await asyncio.sleep(100)
    assert watch.least == 2
    await world.all_running(web, 3, "web:2")


@pytest.mark.parametrize("order", ["stop-first", "start-first"])
async def test_a_spec_that_was_rolled_back_can_be_deployed_again(world: World, order: str) -> None:
    world.agents.fails["web:2"] = TaskState.REJECTED
    world.agents.fails_in_preparation = True
    web = await create_running(world, 2, replace(FAST, failure_action="rollback", order=order))
    await world.update(web, image="web:2")
    await world.state(web, "rollback_completed")
    world.agents.fails.clear()
    await world.update(web, image="web:2")
    await world.state(web, "completed")
    await world.all_running(web, 2, "web:2")


@pytest.mark.parametrize("hangs", [False, True])
async def test_repeating_a_failed_update_stops_no_further_task(world: World, hangs: bool) -> None:
    web = await create_running(world, 2, FAST)
    world.agents.fails["web:2"] = TaskState.FAILED
    world.agents.starts_s = 10_000 if hangs else 0.1
    for _ in range(2):
        await world.update(web, image="web:2")
        await world.state(web, "paused")
        assert world.images(web) == ["web:1"]
