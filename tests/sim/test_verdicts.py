"""Asks the judge as service commands and moves do, in the simulated cluster."""

import asyncio
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from common.model.node import Availability
from common.model.service import GlobalJob, ServiceMode, UpdateConfig, UpdateStatus
from common.model.task import ContainerSpec, PortConfig, RestartPolicy, Task
from common.readiness_verdict import Verdict, VerdictState
from manager.deployments.compose_rules import ComposeRules
from manager.dispatcher.assignments.endpoint_entries import is_serving
from manager.orchestrator import job_time_limit
from manager.scheduler.scheduler import Scheduler
from manager.specs import revisions
from manager.verdicts import progress
from manager.verdicts.progress import ProgressState
from manager.verdicts.rollout_reports import stream_reports
from manager.volume_operations.prepared_change import Progress
from manager.volume_operations.service_startup import StartupMonitor
from tests.support import build
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.registry import Program
from tests.support.deployment_driver import CRASHES, PATIENT_CHECK, DeploymentDriver
from tests.support.fakes.fake_agents import running
from tests.support.fakes.memory_proposer import LoopClock
from worker.agent.executor import EngineExecutor

PORT = PortConfig(target_port=80, published_port=8080, publish_mode="host")
ON_FAILURE = RestartPolicy(condition="on-failure")
JOB = replace(build.service().spec, mode=ServiceMode(global_job=GlobalJob()))
ROUTED = {"shoal.route": "shop.test:80"}
CHECKED = ContainerSpec(image="checked", healthcheck=PATIENT_CHECK)
RESTARTS = ["crash without a leader", "reboot"]


class ServiceDriver(DeploymentDriver):
    @property
    def services(self):
        return self.api.services

    async def create(self, name="web", **spec):
        await self.services.create(build.service(name, **spec).spec)

    async def change(self, **spec):
        web = self.services.get("web")
        await self.services.update(web.id, web.version.index, build.service(**spec).spec)

    async def verdict(self, names=("web",), routes=None, **flags):
        services = [self.services.get(name) for name in names]
        routes = routes or self.simulation.manager.leader_components.routes
        async with asyncio.timeout(120):
            return [
                one
                async for one in stream_reports(self.store, LoopClock(), routes, services, **flags)
            ][-1]

    async def restart_on_node(self, cause):
        """Let the only task's node start it again, with a program that is not healthy yet."""
        [process] = self.simulation.running()
        self.programs[process.image] = Program(is_healthy=False)
        if cause == "reboot":
            process.machine.power_off()
            await process.machine.start()
        else:
            process.exit_after(5, 1)
            await self.change_leader(pause_s=30)
        await asyncio.sleep(15)
        assert [each.task_id for each in self.simulation.running()] == [process.task_id]

    def state(self):
        return progress.evaluate_service(
            self.store.view(), self.services.get("web"), LoopClock().now()
        ).verdict


@pytest.fixture
async def cluster():
    async with simulated_cluster() as simulation:
        simulation.registry.remove("missing:latest")
        driver = ServiceDriver(simulation)
        driver.programs.update(crash=CRASHES, exit=Program(exits_after_s=0))
        yield driver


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
    if is_global:
        await cluster.add_workers("w1")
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
    cluster.process_of(*cluster.tasks()).program = Program(stop_s=8)
    await cluster.change(replicas=0)
    assert (await cluster.verdict()).verdict == "ready"
    assert all(task.status.state.has_ended for task in cluster.store.view().all(Task))


async def test_a_crashing_dependency_ends_the_wait(cluster):
    await cluster.create("db", image="crash")
    await cluster.create(labels={"shoal.depends_on": "db:healthy"})
    assert (await cluster.verdict(["web", "db"])).reason.startswith("db: a task failed")
    assert (await cluster.verdict()).reason.startswith("db: a task failed")


@pytest.mark.long_matrix
@pytest.mark.parametrize("names", [["web"], ["web", "api"]])
async def test_a_slow_dependency_is_awaited(cluster, names):
    cluster.programs["checked"] = Program(boot_s=90)
    await cluster.create("db", container_spec=CHECKED)
    await cluster.create("api", labels={"shoal.depends_on": "db:healthy"})
    await cluster.create(labels={"shoal.depends_on": "api:healthy"})
    await asyncio.sleep(1)
    assert (await cluster.verdict(names)).verdict == "ready"


@pytest.mark.parametrize("cause", RESTARTS)
async def test_a_service_starts_once_its_dependency_has_recovered_from_a_restart(cluster, cause):
    await cluster.add_workers("w1")
    await cluster.create("db", container_spec=CHECKED, constraints=["node.role==worker"])
    await cluster.verdict(["db"])
    await cluster.restart_on_node(cause)
    await cluster.create(labels={"shoal.depends_on": "db:healthy"})
    await asyncio.sleep(10)
    assert cluster.state() == "waiting"
    [process] = cluster.simulation.running()
    process.program = Program()
    await asyncio.sleep(4)
    assert (await cluster.verdict()).verdict == "ready"


async def test_a_running_dependency_has_time_to_complete(cluster):
    await cluster.create("migrate", restart=ON_FAILURE)
    await cluster.create(labels={"shoal.depends_on": "migrate:completed"})
    with pytest.raises(TimeoutError):
        await cluster.verdict()


async def test_an_app_may_crash_while_its_database_starts(cluster):
    cluster.programs["checked"] = Program(boot_s=45)
    await cluster.create("db", container_spec=CHECKED)
    await asyncio.sleep(1)
    await cluster.create(image="crash")
    asyncio.get_running_loop().call_later(50, cluster.programs.clear)
    assert (await cluster.verdict(["web", "db"])).verdict == "ready"


async def test_a_global_job_fails_if_a_node_is_lost_in_the_middle(cluster):
    await cluster.add_workers("w1")
    await cluster.services.create(JOB)
    await asyncio.sleep(0.5)
    await cluster.lose_node("w1")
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
    cluster.server = Program(exits_after_s=60, exit_code=1)
    await cluster.create()
    await asyncio.sleep(200)
    assert (await cluster.verdict()).verdict == "unverified"


@pytest.mark.parametrize("cause", RESTARTS)
async def test_a_task_that_its_node_restarts_counts_only_when_it_is_healthy_again(cluster, cause):
    await cluster.add_workers("w1")
    await cluster.create(container_spec=CHECKED, constraints=["node.role==worker"])
    await cluster.verdict()
    await cluster.restart_on_node(cause)
    await asyncio.sleep(60)
    [task] = cluster.store.view().all(Task)
    assert (cluster.state(), is_serving(task, cluster.node("w1").boot_id)) == ("waiting", False)
    [process] = cluster.simulation.running()
    process.program = Program()
    await asyncio.sleep(4)
    assert cluster.state() == "ready"


@pytest.mark.parametrize("lifetime_s", [None, 1.9])
async def test_a_move_fails_if_tasks_crash_just_after_their_start(cluster, lifetime_s):
    async def moved():
        yield Progress(is_done=True)

    cluster.server = Program(exits_after_s=lifetime_s, exit_code=1)
    await cluster.create()
    startup = StartupMonitor(cluster.store, LoopClock(), None)
    [last] = [one async for one in startup.follow_until_running(moved(), "move", ["web"])]
    assert "is done, but web: a task failed" in last.error if lifetime_s else last.is_done


async def test_a_crash_just_before_its_node_looks_at_its_ports_is_no_success(cluster, monkeypatch):
    async def crash_and_look(executor, task_id):
        cluster.simulation.started[-1].exit(1)
        await asyncio.sleep(0.001)
        return await look(executor, task_id)

    look = EngineExecutor.listeners
    monkeypatch.setattr(EngineExecutor, "listeners", crash_and_look)
    await cluster.create()
    assert (await cluster.verdict()).verdict == "failed"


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
    await cluster.add_workers("w1")
    await cluster.update_node("w1", availability=Availability.DRAIN)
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

    await cluster.add_workers("w1")
    await cluster.services.create(replace(JOB, task_template=build.task_spec(cpus=1000)))
    await asyncio.sleep(1)
    await cluster.store.update(cancel)
    await asyncio.sleep(30)
    assert [job_time_limit.is_interrupted(t) for t in cluster.store.view().all(Task)] == [
        True,
        True,
    ]


@pytest.mark.long_matrix
@pytest.mark.parametrize("then", ["wait", "crash", "drain", "repeat"])
async def test_a_release_that_failed_its_status_check_runs_only_if_repeated(cluster, then):
    await cluster.add_workers("w1")
    spec = {"replicas": 2, "labels": ROUTED, "update": UpdateConfig(order="start-first")}
    await cluster.create(image="old", **spec)
    await cluster.verdict()
    cluster.programs["new"] = Program(http_status=500)
    await cluster.change(image="new", **spec)
    report = await cluster.verdict()
    [bad] = [process for process in cluster.simulation.started if process.image == "new"]
    assert (report.verdict, report.failed_task) == ("failed", bad.task_id)
    del cluster.programs["new"]
    old = {each.name: each for each in cluster.simulation.running() if each.image == "old"}
    if then == "crash":
        for process in old.values():
            process.exit(1)
    elif then == "drain":
        await cluster.update_node(old[bad.name].machine.name, availability=Availability.DRAIN)
    elif then == "repeat":
        await cluster.change(image="new", **spec)
        assert (await cluster.verdict()).verdict == "ready"
    await asyncio.sleep(200)
    images = [process.image for process in cluster.simulation.running("web")]
    assert images == ["new" if then == "repeat" else "old"] * 2


@pytest.mark.parametrize(("passes", "verdict"), [(True, "ready"), (False, "failed")])
async def test_a_repeated_update_waits_for_the_next_status_check(cluster, passes, verdict):
    spec = {"replicas": 2, "labels": ROUTED, "update": UpdateConfig(order="stop-first")}
    await cluster.create(image="old", **spec)
    await cluster.verdict()
    cluster.programs["new"] = Program(http_status=404)
    await cluster.change(image="new", **spec)
    assert (await cluster.verdict()).verdict == "failed"
    del cluster.programs["new"]
    await asyncio.sleep(1)
    [held] = [process for process in cluster.simulation.running() if process.image == "new"]
    await cluster.change(image="new", **spec)
    if passes:
        held.program = Program()
    assert (await cluster.verdict()).verdict == verdict


@pytest.mark.parametrize(("author", "words"), [("bob", "again by bob"), ("", "again")])
async def test_an_overtaken_change_names_who_has_changed_the_service(cluster, author, words):
    await cluster.create()
    await cluster.verdict()
    await cluster.change(image="missing")
    asked = revisions.current_revision(cluster.services.get("web")).number
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("manager.api.services.current_author", lambda: author)
        await cluster.change(image="web:3")
    report = await cluster.verdict(revision=asked)
    assert report.verdict == "failed"
    assert f"it was changed {words} before this change had run" in report.reason
