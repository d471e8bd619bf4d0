"""Tests what deployments do with tasks that have data and are not healthy."""

import asyncio

import pytest

from common.errors import Conflict
from common.health.health_rules import AWAITED, COMPOSE, STATEFUL_GRACE, WORKER
from common.model.deployment import DeploymentRequest, RollbackRequest
from common.model.extension_labels import DEPENDS_ON, STACK, STATEFUL
from common.model.mounts import Mount
from common.model.service import UpdateConfig
from common.model.stack import StackSpec
from common.model.task import (
    SECOND,
    ContainerSpec,
    HealthConfig,
    PortConfig,
    Task,
    TaskState,
)
from common.reason_codes import Reason
from manager.deployments.health_rule import choose_health_rule
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.diagnosis.service_problems import service_problems
from tests.support import build
from tests.support.cluster.registry import Program
from tests.support.deployment_driver import (
    FOREVER,
    cluster,
)
from tests.support.fakes.memory_proposer import LoopClock

__all__ = ["cluster"]


def stack(version, stateful="on", failure_action="rollback", replicas=1):
    mount = Mount(source="s_data", target="/data")
    service = build.service(
        "s_db",
        replicas=replicas,
        labels={STATEFUL: stateful},
        update=UpdateConfig(failure_action=failure_action),
        container_spec=ContainerSpec(image=f"db:{version}", mounts=(mount,)),
    )
    return StackSpec(name="s", services=(service.spec,))


def wanted_task(cluster):
    [task] = [task for task in cluster.store.view().find(Task) if task.desired_state.to_run]
    return task


def push_checked(cluster, image, start_period_s=0):
    check = {
        "Test": ["CMD", "check"],
        "Interval": 20 * SECOND,
        "StartInterval": 20 * SECOND,
        "Retries": 1,
        "StartPeriod": start_period_s * SECOND,
    }
    cluster.simulation.registry.push(image, Healthcheck=check)


async def set_health(cluster, *, is_healthy):
    """Let the task's checks pass or fail, and wait for its node's report. Return its id."""
    cluster.process_of(wanted_task(cluster)).program = Program(is_healthy=is_healthy)
    reason = Reason.HEALTHY if is_healthy else Reason.FAILING_CHECK
    await cluster.simulation.until(lambda: wanted_task(cluster).status.reason is reason)
    return wanted_task(cluster).id


async def start_slowly(cluster, spec, reason, **options):
    """Deploy version 1, and then `spec`, whose task does not get healthy. Return its id."""
    await cluster.deploy(stack(1))
    push_checked(cluster, "db:2", FOREVER if reason is Reason.AWAITING_HEALTH else 0)
    cluster.programs["db:2"] = Program(is_healthy=False)
    await cluster.start(spec, **options)
    async with asyncio.timeout(300):
        async for event in cluster.store.events():
            if isinstance(event.object, Task) and event.object.status.reason is reason:
                break
    return event.object.id


def problems(cluster):
    snapshot = ClusterSnapshot(cluster.store.view(), LoopClock().now())
    return [problem for problem in service_problems(snapshot) if problem.severity == "error"]


@pytest.mark.long_matrix
@pytest.mark.parametrize("is_stateful", [True, False])
async def test_the_deployment_fails_but_the_task_goes_on(cluster, is_stateful):
    spec = stack(2) if is_stateful else stack(2, "off", "pause")
    task_id = await start_slowly(
        cluster, spec, Reason.NEVER_HEALTHY, rollback_on_failure=is_stateful
    )
    ended = await cluster.ended(2)
    assert (ended.state, ended.rolled_back_by) == ("failed", 0)
    assert "start_period" in ended.error
    assert ("not rolled back: that would stop s_db" in ended.error) == is_stateful
    await asyncio.sleep(1.5 * STATEFUL_GRACE.seconds)
    assert (await cluster.deploy(spec)).state == "failed"
    [problem] = problems(cluster)
    assert "healthcheck: {disable: true}" in str(problem.remedy)
    assert await set_health(cluster, is_healthy=True) == task_id
    await asyncio.sleep(60)
    assert problems(cluster) == []
    assert (await cluster.deploy(spec)).state == "succeeded"
    assert wanted_task(cluster).id == task_id


@pytest.mark.parametrize("failure_action", ["rollback", "pause"])
async def test_an_app_with_a_volume_is_rolled_back_on_request(cluster, failure_action):
    spec = stack(2, "off", failure_action)
    by_flag = failure_action == "pause"
    await start_slowly(cluster, spec, Reason.NEVER_HEALTHY, rollback_on_failure=by_flag)
    assert (await cluster.ended(2)).state == "failed"
    await asyncio.sleep(60)
    task = wanted_task(cluster)
    assert (task.spec.container_spec.image, task.status.state) == ("db:1", TaskState.RUNNING)


@pytest.mark.release_check
async def test_an_update_waits_out_a_long_start_period(cluster):
    task_id = await start_slowly(cluster, stack(2), Reason.AWAITING_HEALTH)
    await asyncio.sleep(1200)
    assert await set_health(cluster, is_healthy=True) == task_id
    assert (await cluster.ended(2)).state == "succeeded"


@pytest.mark.parametrize("reason", [Reason.AWAITING_HEALTH, Reason.NEVER_HEALTHY])
async def test_a_change_of_a_stateful_service_that_is_starting_needs_a_yes(cluster, reason):
    task_id = await start_slowly(cluster, stack(2), reason)
    with pytest.raises(Conflict, match="s_db has not been healthy yet"):
        await cluster.start(stack(3))
    with pytest.raises(Conflict, match="s_db has not been healthy yet"):
        await cluster.roll_back()
    with pytest.raises(Conflict, match="s_db has not been healthy yet"):
        await cluster.api.deployments.deploy_at_once(stack(3), prune=True)
    with pytest.raises(Conflict, match="s_db has not been healthy yet"):
        await cluster.start(stack(2, replicas=0))
    assert wanted_task(cluster).id == task_id
    deployments = cluster.api.deployments
    proposal = deployments.prepare(DeploymentRequest(stack=stack(3)))
    rollback = await deployments.prepare_rollback("s", RollbackRequest())
    [loss] = deployments.list_losses(proposal)
    assert deployments.list_losses(rollback) == [loss]
    planned = []
    await cluster.api.planner.plan(
        lambda tx: planned.extend(deployments.dry_run(tx, proposal).losses)
    )
    await cluster.api.planner.plan(
        lambda tx: planned.extend(deployments.dry_run(tx, rollback).losses)
    )
    assert planned == [loss, loss]
    assert (await cluster.deploy(stack(3), accepted_losses=(loss.id,))).state == "succeeded"


async def test_a_broken_app_with_a_volume_is_corrected_without_a_question(cluster):
    await start_slowly(cluster, stack(2, "off", "pause"), Reason.NEVER_HEALTHY)
    assert (await cluster.deploy(stack(3, "off"))).state == "succeeded"


async def test_the_service_learns_the_data_directory_of_its_image(cluster):
    cluster.simulation.registry.push("db:1", Env=["PGDATA=/data", "PG_MAJOR=17"])
    await cluster.deploy(stack(1))
    await asyncio.sleep(5)
    assert cluster.api.services.get("s_db").image_env == ("PGDATA=/data",)
    assert [process.task_id for process in cluster.simulation.started] == [wanted_task(cluster).id]


async def test_why_reports_a_stateful_task_that_is_no_longer_healthy(cluster):
    push_checked(cluster, "db:1")
    await cluster.deploy(stack(1))
    await set_health(cluster, is_healthy=False)
    [problem] = problems(cluster)
    reported = wanted_task(cluster).status.err
    assert "unhealthy" in reported
    assert (problem.text, problem.reasons) == ("1 task unhealthy", (reported,))


async def test_only_a_service_that_nothing_shows_to_be_a_server_is_a_worker(cluster):
    def service(name, labels=None, ports=(), image="app", args=("work",), **fields):
        container = ContainerSpec(image=image, args=args, **fields)
        return build.service(f"s_{name}", labels=labels, ports=ports, container_spec=container).spec

    def rule(name):
        view = cluster.store.view()
        [task] = [task for task in view.find(Task) if task.name.startswith(f"s_{name}.")]
        return choose_health_rule(view, task)

    services = (
        service("worker", {DEPENDS_ON: "awaited:healthy"}, image="worker:1"),
        service("awaited"),
        service("plain", args=()),
        service("published", ports=[PortConfig(target_port=80)]),
        service("checked", healthcheck=HealthConfig(retries=2)),
        service("stateful", {STATEFUL: "on"}),
    )
    push_checked(cluster, "worker:1")
    cluster.programs["worker:1"] = Program(is_healthy=False)
    await cluster.deploy(StackSpec(name="s", services=services))
    await cluster.api.services.create(service("docker", {STACK: "s"}))
    await asyncio.sleep(5)
    assert (rule("worker"), rule("awaited"), rule("docker")) == (WORKER, AWAITED, "")
    for name in ("plain", "published", "checked", "stateful"):
        assert rule(name) == COMPOSE, name
    cluster.process_of(*cluster.tasks("worker")).program = Program()
    await asyncio.sleep(60)
    assert rule("worker") == COMPOSE  # its successor has to pass the check, too
