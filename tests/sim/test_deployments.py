"""Deploys a web application again and again, with failures and changes of leader.

Each image names its version, so that the tasks show which code runs.
"""

import asyncio
import os
import random

import pytest
from msgspec.structs import replace

from common.errors import Conflict, Forbidden, Invalid
from common.ids import IdGenerator
from common.model.access_control import AccessRole, Caller
from common.model.caller_context import acting_as
from common.model.cluster import TaskDefaults
from common.model.deployment import Deployment, DeploymentRequest
from common.model.extension_labels import AUTOSCALE, AUTOSCALE_CPU, DEPENDS_ON, SOURCES
from common.model.image import RegistryAuth
from common.model.mounts import Mount
from common.model.network import Network, NetworkSpec
from common.model.node import Availability, Node, NodeState
from common.model.secret import Secret, SecretSpec
from common.model.service import (
    ReplicatedJob,
    ReplicatedService,
    Service,
    ServiceMode,
    UpdateConfig,
)
from common.model.stack import StackSpec
from common.model.stack_run import RunConfig
from common.model.task import (
    ContainerSpec,
    LogDriver,
    NetworkAttachmentConfig,
    Placement,
    RestartPolicy,
    Task,
    TaskState,
)
from common.version import VERSION
from manager.access.authorization import authorize_exec
from manager.allocator.allocator import Allocator
from manager.api.stack_run import store_one_off_job
from manager.deployments import history
from manager.deployments.compose_rules import ComposeRules
from manager.deployments.deployer import Deployer
from manager.orchestrator.secret_versions import referenced_ids
from manager.scheduler.scheduler import Scheduler
from manager.verdicts.progress import absent_node_warnings
from tests.sim.deployment_cluster import NoRoutes, cluster, service, site, stack
from tests.support import build
from tests.support.fakes.fake_agents import Leader, image_of, running
from tests.support.fakes.memory_proposer import LoopClock

__all__ = ["cluster"]

SEEDS = int(os.environ.get("DEPLOYMENT_SEEDS", "6"))


@pytest.mark.parametrize("seed", range(SEEDS))
async def test_the_outcome_is_true_whatever_fails_and_whoever_leads(cluster, seed):
    rng, good, db = random.Random(seed), 1, 1
    assert (await cluster.deploy(stack(1))).state == "succeeded"
    for version in range(2, 15):
        broken, goes_back = rng.choice(["", "", "migrate", "web"]), rng.random() < 0.4
        cluster.agents.fails[f"{broken}:{version}"] = TaskState.FAILED
        cluster.agents.works_s = rng.choice([0.01, 1, 40])
        db += rng.random() < 0.3
        runs = len(cluster.runs)
        begun = await cluster.start(stack(version, db), rollback_on_failure=goes_back)
        for _ in range(rng.randrange(3)):
            await asyncio.sleep(rng.random() * 4)
            await cluster.leader.kill()
            cluster.leader.start()
        ended = await cluster.ended(begun.number)
        assert ended.state == ("failed" if broken else "succeeded"), ended.error
        good = good if broken else version
        assert cluster.serving() == [f"web:{good}"] * 2
        if broken:
            failed = cluster.store.view().get(Task, ended.failed_task)
            assert goes_back or image_of(failed) == f"{broken}:{version}"
            assert bool(ended.rolled_back_by) is goes_back
            assert cluster.problems() == [f"deployment {ended.number} has failed"] * (not goes_back)
        await cluster.crash(rng.randrange(2))
        assert cluster.serving() == [f"web:{good}"] * 2
        if broken and not goes_back and rng.random() < 0.5:
            assert (await cluster.roll_back()).state == "succeeded"
            assert cluster.serving() == [f"web:{good}"] * 2
            assert cluster.problems() == []
            [key] = cluster.store.view().find(Secret, name="s_key")
            assert key.spec.data == f"key {good}".encode()
        assert len(cluster.runs) == runs + 1
        assert cluster.store.view().count(Deployment) <= history.KEPT + 1


async def test_after_a_failed_migration_the_old_code_scales_restarts_and_stays(cluster):
    await cluster.deploy(stack(1))
    cluster.agents.fails["migrate:2"] = TaskState.FAILED
    await cluster.deploy(stack(2, web="app"))
    for count in (3, 0, 2):
        await cluster.scale(count)
        assert cluster.serving() == ["web:1"] * count
    before, template = cluster.tasks(), cluster.api.services.get("s_web").spec.task_template
    await cluster.change_web(task_template=replace(template, force_update=1))
    assert cluster.serving() == ["web:1"] * 2
    assert {task.id for task in before}.isdisjoint(task.id for task in cluster.tasks())
    before = cluster.tasks()
    await cluster.roll_back()
    assert cluster.tasks() == before
    del cluster.agents.fails["migrate:2"]
    await cluster.deploy(stack(2, web="app"))
    assert (cluster.serving(), cluster.serving("app")) == ([], ["app:2"] * 2)


async def test_the_same_file_repeats_only_a_failed_migration(cluster):
    cluster.agents.fails["migrate:1"] = TaskState.FAILED
    assert (await cluster.deploy(stack(1))).state == "failed"
    cluster.agents.fails.clear()
    for _ in range(2):
        ended = await cluster.deploy(stack(1))
        assert (ended.number, ended.state, len(cluster.runs)) == (2, "succeeded", 2)


@pytest.mark.parametrize(("before", "after"), [("a", ""), ("", "abcdef")])
async def test_a_repeated_command_that_adds_or_removes_secrets_joins_its_migration(
    cluster, before, after
):
    def with_secrets(version, names):
        more = (SecretSpec(name=f"s_{name}", data=b"x") for name in names)
        return replace(stack(version), secrets=(*stack(version).secrets, *more))

    await cluster.deploy(with_secrets(1, before))
    await cluster.start(with_secrets(2, after))
    ended = await cluster.deploy(with_secrets(2, after))
    assert (ended.number, ended.state, len(cluster.runs)) == (2, "succeeded", 2)


async def test_a_repeated_command_gives_its_login_to_the_running_deployment(cluster):
    logins = dict.fromkeys(("s_migrate", "s_web"), RegistryAuth(username="ci", password="new"))
    await cluster.deploy(stack(1))
    await cluster.start(stack(2))
    ended = await cluster.deploy(replace(stack(2), credentials=logins))
    assert (ended.number, ended.state) == (2, "succeeded")
    for name, login in logins.items():
        assert [one.auth for one in cluster.api.services.get(name).credentials] == [login]


async def test_the_same_file_runs_a_job_that_the_failed_deployment_never_reached(cluster):
    def with_job(version):
        job = replace(
            service("migrate", 1, "db:healthy"),
            mode=ServiceMode(replicated_job=ReplicatedJob()),
            update_config=None,
        )
        return replace(stack(1), services=(service("db", version), job))

    await cluster.deploy(with_job(1))
    cluster.agents.fails["db:2"] = TaskState.FAILED
    assert ((await cluster.deploy(with_job(2))).state, len(cluster.runs)) == ("failed", 1)
    assert ((await cluster.deploy(with_job(2))).state, len(cluster.runs)) == ("failed", 1)
    cluster.agents.fails.clear()
    assert ((await cluster.deploy(with_job(2))).state, len(cluster.runs)) == ("succeeded", 2)


async def test_a_deployment_that_only_scales_restarts_what_has_failed_for_good(cluster):
    def alone(replicas):
        once = RestartPolicy(condition="none")
        web = build.service("s_web", image="web:1", replicas=replicas, restart=once)
        return StackSpec(name="s", services=(web.spec,))

    cluster.migrated.add("1")  # this stack has no migration
    await cluster.deploy(alone(1))
    await cluster.crash()
    assert (await cluster.deploy(alone(2))).state == "succeeded"
    assert cluster.serving() == ["web:1"] * 2


@pytest.mark.parametrize(("order", "replicas"), [("start-first", 2), ("stop-first", 1)])
async def test_a_rollback_gets_back_a_network_that_its_old_tasks_still_use(
    cluster, order, replicas
):
    def on_network(version):
        network = build.network(f"s_net{version}", subnets=[f"10.{version}.0.0/24"]).spec
        web = build.service(
            "s_web",
            image=f"web:{version}",
            replicas=replicas,
            networks=[network.name],
            update=UpdateConfig(order=order),
        )
        return StackSpec(name="s", services=(web.spec,), networks=(network,))

    cluster.migrated |= {"1", "2"}  # this stack has no migration
    await cluster.deploy(on_network(1))
    cluster.agents.fails["web:2"] = TaskState.FAILED
    assert (await cluster.deploy(on_network(2))).state == "failed"
    ended = await cluster.roll_back()
    assert (ended.state, ended.error) == ("succeeded", "")
    assert cluster.serving() == ["web:1"] * replicas


async def test_of_two_deployments_only_one_succeeds(cluster):
    await cluster.deploy(stack(1))
    second = await cluster.start(stack(2), after=1, request_id="a")
    assert (await cluster.start(stack(2), after=1, request_id="a")).number == second.number
    with pytest.raises(Conflict, match="deployment 2 of stack s was made since"):
        await cluster.start(stack(3), after=1)
    assert (await cluster.deploy(stack(3), after=2)).state == "succeeded"
    assert (await cluster.ended(2)).state == "overtaken"
    cluster.agents.works_s = 100
    fourth = await cluster.start(stack(4))
    await cluster.change_web(update_config=UpdateConfig(parallelism=2))
    assert (await cluster.ended(fourth.number)).error == "service s_web was changed meanwhile"


async def test_rollbacks_go_further_back_and_the_history_shows_changes_by_hand(cluster):
    for version in (1, 2, 3):
        await cluster.deploy(stack(version))
    assert [(await cluster.roll_back()).rollback_to for _ in range(2)] == [2, 1]
    with pytest.raises(Invalid, match="no earlier deployment that succeeded"):
        await cluster.roll_back()
    assert (await cluster.deployments.history("s")).changes == ()
    await cluster.scale(3)
    [change] = (await cluster.deployments.history("s")).changes
    assert (change.name, change.changed) == ("s_web", ("Replicas: 2 → 3",))
    await cluster.api.stacks.remove("s")
    await asyncio.sleep(200)
    assert [cluster.store.view().count(kind) for kind in (Deployment, Secret, Service)] == [0] * 3


async def test_a_rollback_skips_the_same_images_from_another_checkout(cluster):
    for version, checkout in ((1, "ann"), (2, "ann"), (2, "bob")):
        db, migrate, web = stack(version).services
        web = replace(web, labels=web.labels | {SOURCES: checkout})
        await cluster.deploy(replace(stack(version), services=(db, migrate, web)))
    await cluster.roll_back()
    assert cluster.serving() == ["web:1"] * 2


async def test_without_deployments_a_failed_migration_holds_only_the_new_spec(cluster):
    """That is how earlier clients deploy, and how `service update` works."""

    def with_job(version):
        return cluster.deployments.prepare(DeploymentRequest(stack=stack(version))).spec

    for version in (1, 2, 3):
        await cluster.api.stacks.deploy(with_job(version))
        cluster.agents.fails[f"migrate:{version + 1}"] = TaskState.FAILED
        await asyncio.sleep(60)
        await cluster.crash()
        assert cluster.serving() == ["web:1"] * 2


async def test_the_first_deployment_of_an_existing_stack_can_be_rolled_back(cluster):
    await cluster.api.stacks.deploy(
        cluster.deployments.prepare(DeploymentRequest(stack=stack(1))).spec
    )
    await asyncio.sleep(60)
    cluster.agents.fails["web:2"] = TaskState.FAILED
    ended = await cluster.deploy(stack(2), rollback_on_failure=True)
    assert (ended.number, ended.state, ended.rolled_back_by) == (2, "failed", 3)
    assert cluster.serving() == ["web:1"] * 2


async def test_a_rollback_to_the_stack_as_found_does_not_run_its_migration(cluster):
    db, migrate, web = stack(1).services
    once = replace(migrate.task_template, restart_policy=RestartPolicy(condition="none"))
    cluster.agents.fails["migrate:1"] = TaskState.COMPLETE
    services = db, replace(migrate, task_template=once), web
    await cluster.api.stacks.deploy(replace(stack(1), services=services))
    await asyncio.sleep(60)
    assert ((await cluster.deploy(stack(2))).number, len(cluster.runs)) == (2, 2)
    assert ((await cluster.roll_back()).state, len(cluster.runs)) == ("succeeded", 2)
    assert cluster.serving() == ["web:1"] * 2


async def test_the_first_deployment_that_removes_a_secret_has_a_way_back(cluster):
    secrets = *stack(1).secrets, SecretSpec(name="s_old", data=b"x")
    await cluster.api.stacks.deploy(
        cluster.deployments.prepare(
            DeploymentRequest(stack=replace(stack(1), secrets=secrets))
        ).spec
    )
    await asyncio.sleep(60)
    cluster.agents.fails["web:2"] = TaskState.FAILED
    assert (await cluster.deploy(stack(2), rollback_on_failure=True)).rolled_back_by == 3
    assert [one.spec.data for one in cluster.store.view().find(Secret, name="s_old")] == [b"x"]


@pytest.mark.parametrize(
    ("replicas", "commands", "expected"), [(None, 1, 5), (None, 2, 5), (2, 1, 2)]
)
async def test_a_service_that_is_autoscaled_during_a_migration_keeps_its_replicas(
    cluster, replicas, commands, expected
):
    def with_replicas(spec, count):
        return replace(spec, mode=ServiceMode(replicated=ReplicatedService(replicas=count)))

    def autoscaled(version):
        *others, web = stack(version).services
        web = replace(web, labels=web.labels | {AUTOSCALE: "1-9", AUTOSCALE_CPU: "0.5"})
        return replace(stack(version), services=(*others, with_replicas(web, replicas)))

    await cluster.deploy(autoscaled(1))
    await cluster.start(autoscaled(2))
    web = cluster.api.services.get("s_web")
    await cluster.put(replace(web, spec=with_replicas(web.spec, 5)))
    if commands > 1:
        await cluster.start(autoscaled(2))
    assert (await cluster.ended(2)).state == "succeeded"
    assert cluster.serving() == ["web:2"] * expected


async def test_the_default_log_driver_of_the_cluster_does_not_lock_out_a_role(cluster):
    settings, defaults = (
        cluster.api.cluster.get(),
        TaskDefaults(log_driver=LogDriver(name="syslog")),
    )
    await cluster.put(replace(settings, spec=replace(settings.spec, task_defaults=defaults)))
    ci = Caller(name="ci", via="access", role=AccessRole.DEPLOY, stacks=("s",))
    with acting_as(ci):
        for version in (1, 2):
            assert (await cluster.deploy(stack(version))).state == "succeeded"
    authorize_exec(cluster.store.view(), cluster.tasks()[0], ci)
    template = cluster.api.services.get("s_web").spec.task_template
    await cluster.change_web(task_template=replace(template, log_driver=defaults.log_driver))
    with pytest.raises(Forbidden, match="log driver syslog"):
        authorize_exec(cluster.store.view(), cluster.tasks()[0], ci)


async def test_the_history_shows_a_role_no_change_for_a_network_that_it_cannot_see(cluster):
    await cluster.api.networks.create(NetworkSpec(name="front"))
    db = service("db", 1)
    template = replace(db.task_template, networks=(NetworkAttachmentConfig(target="front"),))
    await cluster.deploy(StackSpec(name="s", services=(replace(db, task_template=template),)))
    with acting_as(Caller(name="ann", via="access", role=AccessRole.VIEW, stacks=("s",))):
        assert (await cluster.deployments.history("s")).changes == ()


async def test_a_failed_migration_leaves_no_way_around_it(cluster):
    await cluster.deploy(stack(1))
    cluster.agents.fails["migrate:2"] = TaskState.FAILED
    for _ in range(2):
        assert (await cluster.deploy(stack(2, web="app"))).state == "failed"
        assert cluster.serving() == ["web:1"] * 2
    with pytest.raises(Invalid, match="s_migrate has not succeeded in deployment 2"):
        await cluster.roll_back(2)
    node = build.node("n1")
    engine = replace(node.description.engine, engine_version=VERSION)
    await cluster.put(replace(node, description=replace(node.description, engine=engine)))
    await cluster.store.update(
        lambda tx: store_one_off_job(tx, "r" * 25, "s", RunConfig(service="web"))
    )
    [run], web = (
        referenced_ids(cluster.api.services.get("r" * 25).spec),
        cluster.api.services.get("s_web"),
    )
    assert referenced_ids(web.spec) == {run}


@pytest.mark.parametrize("replicas", [2, 0])
async def test_after_a_failed_migration_tasks_get_a_new_secret_and_keep_their_code(
    cluster, replicas
):
    await cluster.deploy(stack(1))
    cluster.agents.fails["migrate:2"] = TaskState.FAILED
    await cluster.deploy(stack(2))
    for data in (b"rotated", b"rotated again"):
        await cluster.scale(replicas)
        await cluster.api.secrets.rotate("s_key", SecretSpec(data=data))
        await asyncio.sleep(60)
        await cluster.scale(2)
        assert cluster.secrets_in_use() == [data] * 2
        await cluster.crash()
        assert cluster.secrets_in_use() == [data] * 2
        assert cluster.serving() == ["web:1"] * 2
        assert cluster.problems() == ["deployment 2 has failed"]
    assert len(cluster.runs) == 2


async def test_a_new_secret_does_not_hide_an_update_that_was_rolled_back(cluster):
    def alone(version):
        web = replace(
            service("web", version), update_config=UpdateConfig(failure_action="rollback")
        )
        return replace(stack(version), services=(web,))

    cluster.migrated |= {"1", "2"}  # this stack has no migration
    await cluster.deploy(alone(1))
    cluster.agents.fails["web:2"] = TaskState.FAILED
    await cluster.deploy(alone(2))
    await asyncio.sleep(60)
    await cluster.api.secrets.rotate("s_key", SecretSpec(data=b"rotated"))
    await asyncio.sleep(60)
    assert cluster.secrets_in_use() == [b"rotated"]
    assert cluster.problems() == ["deployment 2 has failed, and its services were rolled back"]


async def test_a_held_service_cannot_reach_the_network_of_another_stack(cluster):
    await cluster.api.stacks.deploy(StackSpec(name="bank", networks=(NetworkSpec(name="bank_db"),)))
    [theirs] = cluster.store.view().find(Network, name="bank_db")
    name, (db, migrate, web) = theirs.id[:6], stack(2).services
    template = replace(web.task_template, networks=(NetworkAttachmentConfig(target=name),))
    services = db, migrate, replace(web, task_template=template)
    await cluster.deploy(stack(1))
    with acting_as(Caller(name="ci", via="access", role=AccessRole.DEPLOY, stacks=("s",))):
        await cluster.start(
            replace(stack(2), services=services, networks=(NetworkSpec(name=name),))
        )
    [own] = cluster.store.view().find(Network, name=name)
    await cluster.put(replace(own, pending_delete=True))
    assert (await cluster.ended(2)).state == "failed"
    assert cluster.store.view().find(Service, network=theirs.id) == []


async def test_a_role_goes_back_to_an_image_that_another_stack_has_built_too(cluster):
    def built(name, digit):
        image = f"shoal.invalid/{name}_app@sha256:{digit * 64}"
        return StackSpec(name=name, services=(build.service(f"{name}_app", image=image).spec,))

    await cluster.api.stacks.deploy(built("other", "a"))
    for digit in "ab":
        await cluster.deploy(built("s", digit))
    with acting_as(Caller(name="ci", via="access", role=AccessRole.DEPLOY, stacks=("s",))):
        assert (await cluster.roll_back()).state == "succeeded"


async def test_a_deployed_secret_cannot_be_created_again_with_the_same_data(cluster):
    await cluster.deploy(stack(1))
    with pytest.raises(Conflict, match="already exists"):
        await cluster.api.secrets.create(stack(1).secrets[0])
    assert (await cluster.deploy(stack(2))).state == "succeeded"


def everywhere(**more):
    return StackSpec(
        name="s", services=(build.service("s_agent", global_=True, image="agent:1", **more).spec,)
    )


async def test_a_deployment_fails_if_a_global_service_has_lost_its_only_node(cluster):
    spec = everywhere(constraints=["node.hostname==n1"])
    await cluster.deploy(spec)
    await cluster.put(build.node("n1", availability=Availability.DRAIN))
    await asyncio.sleep(30)
    assert (await cluster.deploy(spec)).state == "failed"


async def test_a_completed_task_on_a_drained_node_does_not_hold_up_a_deployment(cluster):
    spec = everywhere(restart=RestartPolicy(condition="none"))
    await cluster.deploy(spec)
    for task in cluster.tasks("agent"):
        await cluster.put(replace(task, status=replace(task.status, state=TaskState.COMPLETE)))
    await cluster.put(build.node("n1", availability=Availability.DRAIN))
    await asyncio.sleep(30)
    assert (await cluster.deploy(spec)).state == "succeeded"


def one_per_node(version, replicas=3, order="stop-first", grace="10s"):
    def spec(name, needs="", **more):
        labels = {"shoal.loss_grace": grace} | ({DEPENDS_ON: needs} if needs else {})
        return build.service(f"s_{name}", image=f"{name}:{version}", labels=labels, **more).spec

    policy = UpdateConfig(order=order)
    api = spec("api", replicas=replicas, update=policy, rollback=policy)
    template = replace(api.task_template, placement=Placement(max_replicas=1))
    others = spec("agent", global_=True), spec("front", "api:healthy,agent:healthy")
    return StackSpec(name="s", services=(replace(api, task_template=template), *others))


async def use_scheduler(cluster):
    await cluster.leader.kill()
    cluster.agents.full = True
    loops = [
        Allocator(),
        Scheduler(stacks=ComposeRules()),
        Deployer(cluster.deployments, NoRoutes()),
    ]
    cluster.leader = Leader(cluster.store, IdGenerator(random.Random(3)), lambda: loops)
    cluster.leader.start()


async def take_away(cluster, how):
    node = cluster.store.view().get(Node, cluster.tasks("api")[0].node_id)
    status = replace(node.status, state=NodeState.DOWN, down_since=LoopClock().now())
    spec = replace(node.spec, availability=Availability.DRAIN)
    await cluster.put(replace(node, status=status) if how == "down" else replace(node, spec=spec))
    return node.id


@pytest.mark.parametrize("after_s", [-60, 0, 0.3, 6])
@pytest.mark.parametrize(("how", "grace"), [("drained", "10s"), ("down", "10s"), ("down", "1h")])
@pytest.mark.parametrize(("replicas", "order"), [(3, "stop-first"), (2, "start-first")])
async def test_a_node_that_is_away_holds_up_no_deployment(
    cluster, after_s, how, grace, replicas, order
):
    await use_scheduler(cluster)
    await cluster.deploy(one_per_node(1, replicas, order, grace))
    if after_s <= 0:
        away = await take_away(cluster, how)
        await asyncio.sleep(-after_s)
    await cluster.start(one_per_node(2, replicas, order, grace))
    if after_s > 0:
        await asyncio.sleep(after_s)
        away = await take_away(cluster, how)

    def images():
        tasks = running(cluster.store.view().find(Task))
        return {image_of(task) for task in tasks if task.node_id != away}

    assert (await cluster.ended(2)).error == ""
    assert images() == {"api:2", "agent:2", "front:2"}
    [warning] = absent_node_warnings(cluster.store.view(), ["s_agent", "s_front"])
    assert warning.startswith(f"node {away} is {how}, so s_agent will")
    assert (await cluster.roll_back()).error == ""
    assert images() == {"api:1", "agent:1", "front:1"}
    await cluster.deploy(one_per_node(3, replicas, order, grace))
    await cluster.put(build.node(away))
    await asyncio.sleep(60)
    assert cluster.serving("api") == ["api:3"] * replicas
    assert cluster.serving("agent") == ["agent:3"] * 3


async def test_an_absent_node_does_not_excuse_replicas_that_would_never_fit(cluster):
    await use_scheduler(cluster)
    await cluster.deploy(one_per_node(1))
    await take_away(cluster, "drained")
    assert (await cluster.deploy(one_per_node(1, replicas=4))).state == "failed"


async def test_a_replica_without_room_beside_its_files_fails_the_deployment(cluster):
    def release(replicas):
        container = ContainerSpec(image="app:1", mounts=(Mount(source="data", target="/data"),))
        web = build.service("s_web", container_spec=container, replicas=replicas, cpus=3)
        return StackSpec(name="s", services=(web.spec,))

    await use_scheduler(cluster)
    assert (await cluster.deploy(release(1))).state == "succeeded"
    ended = await cluster.deploy(release(2))
    assert (ended.state, len(cluster.tasks("app"))) == ("failed", 1)
    assert "has its volume data" in ended.error


@pytest.mark.parametrize("how", ["drained", "down"])
@pytest.mark.parametrize("condition", ["started", "healthy"])
async def test_the_absent_home_of_an_unchanged_service(cluster, how, condition):
    def release(version):
        mounts = (Mount(type="volume", source="data", target="/data"),)
        container = ContainerSpec(image="api:1", mounts=mounts)
        api = build.service("s_api", container_spec=container, labels={"shoal.volumes": "home"})
        labels = {DEPENDS_ON: f"api:{condition}"}
        front = build.service("s_front", image=f"front:{version}", replicas=3, labels=labels)
        return StackSpec(name="s", services=(api.spec, front.spec))

    def images():
        return [image_of(task) for task in running(cluster.tasks("front")) if task.node_id != home]

    await use_scheduler(cluster)
    await cluster.deploy(release(1))
    home = await take_away(cluster, how)
    await asyncio.sleep(30)
    cause = f"s_api is down: its volume is on node {home}, which is {how}"
    assert cause in absent_node_warnings(cluster.store.view(), ["s_api"])[-1]
    if condition == "healthy":
        assert cause in (await cluster.deploy(release(2))).error
    else:
        assert images() == ["front:1"] * 3
        ended = await cluster.deploy(release(2))
        assert (ended.state, ended.verdict) == ("succeeded", "unverified")
        assert ended.error == cause.replace("s_api", "s_api: it")
        assert images() == ["front:2"] * 3


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({"front": "a.test"}, {"front": "b.test", "web": "a.test"}),
        ({"front": ""}, {"front": "a.test", "web": "a.test/api"}),
        ({"web": ""}, {"web": "a.test", "admin": "b.test"}),
        ({"nginx": ""}, {"web": "a.test", "admin": "b.test"}),
    ],
)
async def test_a_route_or_port_80_changes_hands_after_the_migration(cluster, before, after):
    await cluster.put(replace(cluster.store.view().find(type(build.cluster()))[0], release=VERSION))
    assert (await cluster.deploy(site(1, **before))).error == ""
    cluster.agents.fails["migrate:2"] = TaskState.FAILED
    assert "s_migrate" in (await cluster.deploy(site(2, **after))).error
    [owner] = before
    assert set(cluster.serving(owner)) == {f"{owner}:1"}
    ended = await cluster.deploy(site(3, **after))
    assert (ended.state, ended.error) == ("succeeded", "")


async def test_a_deployment_fails_if_its_migration_reaches_the_time_limit(cluster):
    db, migrate, web = stack(2).services
    retried = RestartPolicy(condition="on-failure")
    migrate = replace(
        migrate,
        labels=migrate.labels | {"shoal.time_limit": "1m"},
        mode=ServiceMode(replicated_job=ReplicatedJob()),
        task_template=replace(migrate.task_template, restart_policy=retried),
        update_config=None,
    )
    await cluster.deploy(stack(1))
    cluster.agents.works_s = 1000
    ended = await cluster.deploy(replace(stack(2), services=(db, migrate, web)))
    assert ended.state == "failed"
    assert "has reached its time limit of 1m" in ended.error


@pytest.mark.parametrize(("needs", "awaits"), [("", ("s_migrate",)), ("worker:started", ())])
async def test_a_service_with_the_image_of_a_migration_waits_unless_that_needs_it(
    cluster, needs, awaits
):
    def with_worker(version):
        db, _, web = stack(version).services
        worker = replace(service("migrate", version), name="s_worker")
        smoke = replace(
            service("smoke", 1, "worker:started"),
            mode=ServiceMode(replicated_job=ReplicatedJob()),
            update_config=None,
        )
        migrate = service("migrate", version, needs)
        return replace(stack(version), services=(db, migrate, web, worker, smoke))

    await cluster.deploy(with_worker(1))
    assert (await cluster.deploy(with_worker(2))).state == "succeeded"
    steps = history.list_deployments(cluster.store.view(), "s")[0].steps
    assert [step.awaits for step in steps if step.name == "s_worker"] == [awaits]


async def test_a_rollback_of_a_renamed_service_keeps_its_login(cluster):
    login, (db, migrate, web) = RegistryAuth(username="ci", password="x"), stack(2).services
    await cluster.deploy(replace(stack(1), credentials={"s_web": login}))
    renamed = replace(stack(2), services=(db, migrate, replace(web, name="s_app")))
    await cluster.deploy(replace(renamed, credentials={"s_app": login}))
    assert (await cluster.roll_back()).state == "succeeded"
    assert [one.auth for one in cluster.api.services.get("s_web").credentials] == [login]


async def test_the_history_of_a_service_names_the_rollback_of_its_stack(cluster):
    """By this cause, `service refresh` knows that it must not bring the image back."""
    for version in (1, 2):
        await cluster.deploy(stack(version))
    assert (await cluster.roll_back()).state == "succeeded"
    web, db = (
        [revision.cause for revision, _ in cluster.api.services.history(name)]
        for name in ("s_web", "s_db")
    )
    assert (web, db) == (["rollback", "update", "create"], ["create"])


async def test_a_new_service_with_the_image_of_a_failed_migration_waits_for_its_next_run(cluster):
    worker = replace(service("migrate", 2), name="s_worker")
    with_worker = replace(stack(2), services=(*stack(2).services, worker))
    await cluster.deploy(stack(1))
    cluster.agents.fails["migrate:2"] = TaskState.FAILED
    for _ in range(2):
        assert (await cluster.deploy(with_worker)).state == "failed"
        assert not cluster.store.view().has(Service, name="s_worker")
    cluster.agents.fails.clear()
    assert (await cluster.deploy(with_worker)).state == "succeeded"


@pytest.mark.parametrize("blocked", ["s_migrate", "s_web"])
async def test_a_failed_deployment_leaves_nothing_that_starts_later(cluster, blocked):
    def restrict(spec):
        placement = Placement(constraints=("node.labels.disk==ssd",))
        template = replace(spec.task_template, placement=placement)
        return replace(spec, task_template=template) if spec.name == blocked else spec

    await use_scheduler(cluster)
    await cluster.deploy(stack(1))
    second = replace(stack(2), services=tuple(map(restrict, stack(2).services)))
    assert (await cluster.deploy(second)).state == "failed"
    node = cluster.store.view().get(Node, "n1")
    await cluster.put(replace(node, spec=replace(node.spec, labels={"disk": "ssd"})))
    await asyncio.sleep(60)
    assert cluster.serving() == ["web:1"] * 2
    assert ("2" in cluster.migrated) == (blocked == "s_web")
    assert (await cluster.deploy(second)).state == "succeeded"
    assert cluster.serving() == ["web:2"] * 2
