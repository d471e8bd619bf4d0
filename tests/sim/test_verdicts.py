"""Asks the judge as service commands and moves do, with the real API and orchestrator."""

import asyncio
import random
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from common.ids import IdGenerator
from common.model.node import Availability, Node, NodeState
from common.model.service import GlobalJob, ServiceMode, UpdateConfig, UpdateStatus
from common.model.task import PortConfig, RestartPolicy, Task, TaskState, TaskStatus
from common.readiness_verdict import Verdict, VerdictState
from common.reason_codes import Reason
from manager.allocator.allocator import Allocator
from manager.deployments.compose_rules import ComposeRules
from manager.dispatcher import status_updates
from manager.dispatcher.assignments.endpoint_entries import is_serving
from manager.orchestrator import job_time_limit
from manager.scheduler.scheduler import Scheduler
from manager.verdicts import progress
from manager.verdicts.progress import ProgressState
from manager.verdicts.rollout_reports import stream_reports
from manager.volume_operations.prepared_change import Progress
from manager.volume_operations.service_startup import StartupMonitor
from tests.support import build
from tests.support.fakes.fake_agents import FakeAgents, Leader, image_of, running
from tests.support.fakes.memory_proposer import LoopClock, memory_store
from tests.unit.manager.api.conftest import World

PORT = PortConfig(target_port=80, published_port=8080, publish_mode="host")
ON_FAILURE = RestartPolicy(condition="on-failure")
JOB = replace(build.service().spec, mode=ServiceMode(global_job=GlobalJob()))


class Cluster(World):
    def __init__(self):
        super().__init__(memory_store())
        self.agents = FakeAgents(self.store)
        self.agents.full = True
        self.agents.fails = {
            "crash": TaskState.FAILED,
            "missing": TaskState.REJECTED,
            "exit": TaskState.COMPLETE,
        }
        self.services, self.lifetime_s = self.api.services, None

    async def create(self, name="web", **spec):
        await self.services.create(build.service(name, **spec).spec)

    async def change(self, **spec):
        web = self.services.get("web")
        await self.services.update(web.id, web.version.index, build.service(**spec).spec)

    async def verdict(self, names=("web",), routes=None, **flags):
        services = [self.services.get(name) for name in names]
        async with asyncio.timeout(120):
            return [
                one
                async for one in stream_reports(self.store, LoopClock(), routes, services, **flags)
            ][-1]

    async def report(self, state, **more):
        for task in running(self.store.view().find(Task)):
            status = TaskStatus(state=state, timestamp=LoopClock().now(), **more)
            news = {task.id: status}, {task.id: task.node_id}
            await self.store.update(lambda tx, news=news: status_updates.store_statuses(tx, *news))

    async def crash_tasks(self):
        while True:
            await asyncio.sleep(self.lifetime_s or 1)
            if self.lifetime_s:
                await self.report(TaskState.FAILED, err="exit 1")

    def state(self):
        return progress.evaluate_service(
            self.store.view(), self.services.get("web"), LoopClock().now()
        ).verdict


@pytest.fixture
async def cluster():
    found = Cluster()
    await found.put(build.cluster(), build.node("n1"), build.node("n2"))
    leader = Leader(
        found.store,
        IdGenerator(random.Random(2)),
        lambda: [Allocator(), Scheduler(stacks=ComposeRules())],
    )
    leader.start()
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(found.agents.run()), group.create_task(found.crash_tasks())]
        yield found
        for task in tasks:
            task.cancel()
    await leader.kill()
    await found.store.close()


@pytest.mark.parametrize("is_global", [False, True])
@pytest.mark.parametrize(
    ("spec", "reason"),
    [
        ({}, ""),
        ({"image": "exit", "restart": ON_FAILURE}, ""),
        ({"image": "exit", "restart": ON_FAILURE, "ports": [PORT]}, "has to keep running"),
        ({"image": "exit"}, "has to keep running"),
        ({"image": "crash"}, "a task failed 5 times"),
        ({"image": "missing"}, "a task failed 3 times"),
        ({"image": "crash", "restart": RestartPolicy(condition="none")}, "will not be restarted"),
        ({"constraints": ["node.labels.a==b"]}, "could not start for 30 s"),
    ],
)
async def test_a_new_service(cluster, is_global, spec, reason):
    await cluster.create(global_=is_global, **spec)
    report = await cluster.verdict()
    assert report.verdict == ("failed" if reason else "ready")
    assert reason in report.reason


@pytest.mark.parametrize("action", ["pause", "rollback", "continue"])
async def test_a_failed_update_names_its_task(cluster, action):
    await cluster.create()
    await cluster.verdict()
    await cluster.change(image="crash", update=UpdateConfig(failure_action=action))
    report = await cluster.verdict()
    assert report.verdict == "failed"
    assert cluster.store.view().get(Task, report.failed_task).spec.container_spec.image == "crash"
    if action == "rollback":
        assert (await cluster.verdict(rollback=True)).verdict == "ready"


async def test_a_paused_update_says_so_once(cluster):
    await cluster.create()
    await cluster.verdict()
    status = UpdateStatus(state="paused", message="update paused due to task a")
    await cluster.put(replace(cluster.services.get("web"), update_status=status))
    assert (await cluster.verdict()).reason.count("paused") == 1


@pytest.mark.parametrize(
    "state", [VerdictState.READY, VerdictState.FAILED, VerdictState.UNVERIFIED]
)
async def test_routes_have_the_last_word(cluster, state):
    await cluster.create()
    forgotten = []
    routes = SimpleNamespace(verdict=lambda *_: Verdict(state), forget=forgotten.append)
    assert ((await cluster.verdict(routes=routes)).verdict, len(forgotten)) == (state, 1)


async def test_scaling_to_zero_waits_until_the_tasks_have_stopped(cluster):
    await cluster.create()
    await cluster.verdict()
    cluster.agents.stops_s = 8
    await cluster.change(replicas=0)
    assert (await cluster.verdict()).verdict == "ready"
    assert all(task.status.state.has_ended for task in cluster.store.view().all(Task))


async def test_a_crashing_dependency_ends_the_wait(cluster):
    await cluster.create("db", image="crash")
    await cluster.create(labels={"shoal.depends_on": "db:healthy"})
    assert (await cluster.verdict(["web", "db"])).reason.startswith("db: a task failed")
    assert (await cluster.verdict()).reason.startswith("db: a task failed")


@pytest.mark.parametrize("names", [["web"], ["web", "api"]])
async def test_a_slow_dependency_is_awaited(cluster, names):
    cluster.agents.starts_s = 90
    await cluster.create("db")
    await cluster.create("api", labels={"shoal.depends_on": "db:healthy"})
    await cluster.create(labels={"shoal.depends_on": "api:healthy"})
    await asyncio.sleep(1)
    cluster.agents.starts_s = 0.1
    assert (await cluster.verdict(names)).verdict == "ready"


async def test_a_service_starts_once_its_dependency_has_recovered_from_a_reboot(cluster):
    await cluster.create("db")
    await cluster.verdict(["db"])
    await cluster.report(TaskState.RUNNING, reason_code=Reason.RESTARTING.value)
    await cluster.create(labels={"shoal.depends_on": "db:healthy"})
    await asyncio.sleep(10)
    assert cluster.state() == "waiting"
    await cluster.report(TaskState.RUNNING, reason_code=Reason.HEALTHY.value)
    assert (await cluster.verdict()).verdict == "ready"


async def test_a_running_dependency_has_time_to_complete(cluster):
    await cluster.create("migrate", restart=ON_FAILURE)
    await cluster.create(labels={"shoal.depends_on": "migrate:completed"})
    with pytest.raises(TimeoutError):
        await cluster.verdict()


async def test_an_app_may_crash_while_its_database_starts(cluster):
    cluster.agents.starts_s = 45
    await cluster.create("db")
    await asyncio.sleep(1)
    cluster.agents.starts_s = 0.1
    await cluster.create(image="crash")
    asyncio.get_running_loop().call_later(50, cluster.agents.fails.clear)
    assert (await cluster.verdict(["web", "db"])).verdict == "ready"


async def test_a_global_job_fails_if_a_node_is_lost_in_the_middle(cluster):
    await cluster.services.create(JOB)
    await asyncio.sleep(0.5)
    node = cluster.store.view().get(Node, "n2")
    down = replace(node.status, state=NodeState.DOWN, down_since=LoopClock().now())
    await cluster.put(replace(node, status=down))
    assert "has not completed on 1 node" in (await cluster.verdict()).reason


async def test_a_scheduled_job_is_awaited_only_if_its_run_is_forced(cluster):
    spec = replace(
        JOB, labels={"shoal.schedule": "0 3 * * *"}, task_template=build.task_spec("crash")
    )
    await cluster.services.create(spec)
    assert (await cluster.verdict()).verdict == "ready"
    job = cluster.services.get("web")
    forced = replace(spec, task_template=replace(spec.task_template, force_update=1))
    await cluster.services.update(job.id, job.version.index, forced)
    assert (await cluster.verdict(forced=True)).verdict == "failed"


async def test_a_slow_crash_loop_is_unverified(cluster):
    cluster.lifetime_s = 60
    await cluster.create()
    await asyncio.sleep(200)
    assert (await cluster.verdict()).verdict == "unverified"


async def test_a_task_that_its_node_restarts_counts_only_when_it_is_healthy_again(cluster):
    await cluster.create()
    await cluster.verdict()
    await cluster.report(TaskState.STARTING)
    await asyncio.sleep(60)
    [task] = cluster.store.view().all(Task)
    assert (cluster.state(), is_serving(task)) == ("waiting", False)
    await cluster.report(TaskState.RUNNING, reason_code=Reason.HEALTHY.value)
    assert cluster.state() == "ready"


@pytest.mark.parametrize("lifetime_s", [None, 2])
async def test_a_move_fails_if_tasks_crash_just_after_their_start(cluster, lifetime_s):
    async def moved():
        yield Progress(is_done=True)

    cluster.lifetime_s = lifetime_s
    await cluster.create()
    startup = StartupMonitor(cluster.store, LoopClock(), None)
    [last] = [one async for one in startup.follow_until_running(moved(), "move", ["web"])]
    assert "is done, but web: a task failed" in last.error if lifetime_s else last.is_done


async def test_a_service_is_live_only_when_no_old_task_runs(cluster):
    await cluster.create(replicas=3)
    await cluster.verdict()
    await cluster.change(replicas=3, image="new")
    seen = []
    while not seen or not seen[-1].is_ready:
        view = cluster.store.view()
        seen.append(progress.evaluate_service(view, cluster.services.get("web"), LoopClock().now()))
        if seen[-1].state is ProgressState.LIVE:
            images = [task.spec.container_spec.image for task in running(view.find(Task))]
            assert images == ["new"] * 3
        await asyncio.sleep(0.05)
    assert (seen[0].state, seen[-2].state) == (ProgressState.WAITING, ProgressState.LIVE)


async def test_an_absent_node_does_not_excuse_replicas_that_were_just_asked_for(cluster):
    node = cluster.store.view().get(Node, "n2")
    await cluster.put(replace(node, spec=replace(node.spec, availability=Availability.DRAIN)))
    await cluster.create(ports=[PORT])
    await cluster.verdict()
    for _ in range(2):
        await cluster.change(ports=[PORT], replicas=2)
        assert "could not start" in (await cluster.verdict()).reason
    await cluster.change(ports=[PORT], replicas=2, image="web:2")
    assert (await cluster.verdict()).verdict == "ready"


async def test_a_cancelled_run_stays_so_if_the_scheduler_sees_it_first(cluster):
    def cancel(tx):
        for task in job_time_limit.interrupt_tasks(tx.find(Task), "a failed deployment"):
            tx.put(task)
        scheduler = Scheduler(stacks=ComposeRules())
        list(scheduler.load_state(tx))
        scheduler.reconcile(tx, tx.now)

    await cluster.services.create(replace(JOB, task_template=build.task_spec(cpus=1000)))
    await asyncio.sleep(1)
    await cluster.store.update(cancel)
    await asyncio.sleep(30)
    assert [job_time_limit.is_interrupted(t) for t in cluster.store.view().all(Task)] == [
        True,
        True,
    ]


@pytest.mark.parametrize("then", ["wait", "crash", "drain", "repeat"])
async def test_a_release_that_failed_its_status_check_runs_only_if_repeated(cluster, then):
    spec = {"replicas": 2, "update": UpdateConfig(order="start-first")}
    await cluster.create(image="old", **spec)
    await cluster.verdict()
    cluster.agents.starts_s = 100
    await cluster.change(image="new", **spec)
    await asyncio.sleep(30)
    cluster.agents.starts_s = 0.1
    tasks = {(image_of(task), task.slot): task for task in cluster.store.view().all(Task)}
    bad = TaskStatus(state=TaskState.STARTING, err="500", reason_code=Reason.BAD_RESPONSE.value)
    await cluster.put(replace(tasks["new", 1], status=bad))
    report = await cluster.verdict()
    assert (report.verdict, report.failed_task) == ("failed", tasks["new", 1].id)
    if then == "crash":
        await cluster.report(TaskState.FAILED, err="exit 1")
    elif then == "drain":
        node = cluster.store.view().get(Node, tasks["old", 1].node_id)
        await cluster.put(replace(node, spec=replace(node.spec, availability=Availability.DRAIN)))
    elif then == "repeat":
        await cluster.change(image="new", **spec)
        assert (await cluster.verdict()).verdict == "ready"
    await asyncio.sleep(200)
    images = [image_of(task) for task in running(cluster.store.view().find(Task))]
    assert images == ["new" if then == "repeat" else "old"] * 2


@pytest.mark.parametrize(("passes", "verdict"), [(True, "ready"), (False, "failed")])
async def test_a_repeated_update_waits_for_the_next_status_check(cluster, passes, verdict):
    await cluster.create(image="old", replicas=2)
    await cluster.verdict()
    cluster.agents.starts_s = 1000
    await cluster.change(image="new", replicas=2)
    await asyncio.sleep(30)
    cluster.agents.starts_s = 0.1
    [task] = [task for task in cluster.store.view().all(Task) if image_of(task) == "new"]
    bad = TaskStatus(state=TaskState.STARTING, err="404", reason_code=Reason.BAD_RESPONSE.value)
    await cluster.put(replace(task, status=bad))
    assert (await cluster.verdict()).verdict == "failed"
    await asyncio.sleep(1)
    await cluster.change(image="new", replicas=2)
    async with asyncio.TaskGroup() as group:
        outcome = group.create_task(cluster.verdict())
        await asyncio.sleep(9)
        if passes:
            held = cluster.store.view().get(Task, task.id)
            await cluster.put(replace(held, status=TaskStatus(state=TaskState.RUNNING)))
    assert outcome.result().verdict == verdict
