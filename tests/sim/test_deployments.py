"""Deploys a web application again and again, with failures and changes of leader.

Each image names its version, so that the tasks show which code runs.
"""

import asyncio
import itertools
import os
import random

import pytest
from msgspec.structs import replace

from common.errors import Conflict, Forbidden, Invalid
from common.model.access_control import AccessRole, Caller
from common.model.caller_context import acting_as
from common.model.cluster import TaskDefaults
from common.model.deployment import Deployment, DeploymentRequest
from common.model.extension_labels import AUTOSCALE, AUTOSCALE_CPU, DEPENDS_ON, SOURCES
from common.model.image import RegistryAuth
from common.model.mounts import Mount
from common.model.network import Network, NetworkSpec
from common.model.node import Availability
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
)
from manager.access.authorization import authorize_exec
from manager.api.stack_run import store_one_off_job
from manager.deployments import history
from manager.orchestrator.secret_versions import referenced_ids
from manager.verdicts.progress import absent_node_warnings
from tests.support import build
from tests.support.ci_sample import first_in_ci
from tests.support.cluster.registry import Program
from tests.support.deployment_driver import (
    CRASHES,
    IS_LONG_RUN,
    cluster,
)
from tests.support.fakes.fake_agents import image_of, running
from tests.support.migrating_stack import (
    migrations,
    service,
    site,
    stack,
    web_follows_its_migration,
)

__all__ = ["cluster", "web_follows_its_migration"]

SEEDS = int(os.environ.get("DEPLOYMENT_SEEDS", "6" if IS_LONG_RUN else "1"))


async def crash(cluster, index=0, repository="web"):
    await cluster.exit(cluster.tasks(repository)[index], 1)
    await asyncio.sleep(30)


async def change_web(cluster, **fields):
    web = cluster.api.services.get("s_web")
    await cluster.api.services.update(web.id, web.version.index, replace(web.spec, **fields))
    await asyncio.sleep(30)


async def scale(cluster, count):
    await change_web(cluster, mode=ServiceMode(replicated=ReplicatedService(replicas=count)))


def secrets_in_use(cluster, repository="web"):
    processes = map(cluster.process_of, cluster.tasks(repository))
    return [process.path("/run/secrets/key").read_bytes() for process in processes]


@pytest.mark.parametrize("releases", first_in_ci(4, 13))
@pytest.mark.parametrize("seed", range(SEEDS))
async def test_the_outcome_is_true_whatever_fails_and_whoever_leads(cluster, seed, releases):
    # With the offset, the four releases of CI include successes and both kinds of rollback.
    rng, good, db = random.Random(seed + 4), 1, 1
    assert (await cluster.deploy(stack(1))).state == "succeeded"
    for version in range(2, 2 + releases):
        broken, goes_back = rng.choice(["", "", "migrate", "web"]), rng.random() < 0.4
        cluster.programs[f"{broken}:{version}"] = CRASHES
        cluster.job_s = rng.choice([0.01, 1, 40])
        db += rng.random() < 0.3
        runs = len(migrations(cluster))
        begun = await cluster.start(stack(version, db), rollback_on_failure=goes_back)
        for _ in range(rng.randrange(3)):
            await asyncio.sleep(rng.random() * 4)
            await cluster.change_leader()
        ended = await cluster.ended(begun.number)
        assert ended.state == ("failed" if broken else "succeeded"), ended.error
        good = good if broken else version
        assert cluster.serving() == [f"web:{good}"] * 2
        if broken:
            failed = cluster.store.view().get(Task, ended.failed_task)
            assert goes_back or image_of(failed) == f"{broken}:{version}"
            assert bool(ended.rolled_back_by) is goes_back
            assert cluster.problems() == [f"deployment {ended.number} has failed"] * (not goes_back)
        await crash(cluster, rng.randrange(2))
        assert cluster.serving() == [f"web:{good}"] * 2
        if broken and not goes_back and rng.random() < 0.5:
            assert (await cluster.roll_back()).state == "succeeded"
            assert cluster.serving() == [f"web:{good}"] * 2
            assert cluster.problems() == []
            [key] = cluster.store.view().find(Secret, name="s_key")
            assert key.spec.data == f"key {good}".encode()
        assert len(migrations(cluster)) == runs + 1
        assert cluster.store.view().count(Deployment) <= history.KEPT + 1


async def test_after_a_failed_migration_the_old_code_scales_restarts_and_stays(cluster):
    await cluster.deploy(stack(1))
    cluster.programs["migrate:2"] = CRASHES
    await cluster.deploy(stack(2, web="app"))
    for count in (3, 0, 2):
        await scale(cluster, count)
        assert cluster.serving() == ["web:1"] * count
    before, template = cluster.tasks(), cluster.api.services.get("s_web").spec.task_template
    await change_web(cluster, task_template=replace(template, force_update=1))
    assert cluster.serving() == ["web:1"] * 2
    assert {task.id for task in before}.isdisjoint(task.id for task in cluster.tasks())
    before = cluster.tasks()
    await cluster.roll_back()
    assert cluster.tasks() == before
    del cluster.programs["migrate:2"]
    await cluster.deploy(stack(2, web="app"))
    assert (cluster.serving(), cluster.serving("app")) == ([], ["app:2"] * 2)


async def test_the_same_file_repeats_only_a_failed_migration(cluster):
    cluster.programs["migrate:1"] = CRASHES
    assert (await cluster.deploy(stack(1))).state == "failed"
    cluster.programs.clear()
    for _ in range(2):
        ended = await cluster.deploy(stack(1))
        assert (ended.number, ended.state, len(migrations(cluster))) == (2, "succeeded", 2)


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
    assert (ended.number, ended.state, len(migrations(cluster))) == (2, "succeeded", 2)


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
    cluster.programs["db:2"] = CRASHES
    assert ((await cluster.deploy(with_job(2))).state, len(migrations(cluster))) == ("failed", 1)
    assert ((await cluster.deploy(with_job(2))).state, len(migrations(cluster))) == ("failed", 1)
    cluster.programs.clear()
    assert ((await cluster.deploy(with_job(2))).state, len(migrations(cluster))) == ("succeeded", 2)


async def test_a_deployment_that_only_scales_restarts_what_has_failed_for_good(cluster):
    def alone(replicas):
        once = RestartPolicy(condition="none")
        app = build.service("s_app", image="app:1", replicas=replicas, restart=once)
        return StackSpec(name="s", services=(app.spec,))

    await cluster.deploy(alone(1))
    await crash(cluster, repository="app")
    assert (await cluster.deploy(alone(2))).state == "succeeded"
    assert cluster.serving("app") == ["app:1"] * 2


@pytest.mark.parametrize(("order", "replicas"), [("start-first", 2), ("stop-first", 1)])
async def test_a_rollback_gets_back_a_network_that_its_old_tasks_still_use(
    cluster, order, replicas
):
    def on_network(version):
        network = build.network(f"s_net{version}", subnets=[f"10.{version}.0.0/24"]).spec
        app = build.service(
            "s_app",
            image=f"app:{version}",
            replicas=replicas,
            networks=[network.name],
            update=UpdateConfig(order=order),
        )
        return StackSpec(name="s", services=(app.spec,), networks=(network,))

    await cluster.deploy(on_network(1))
    cluster.programs["app:2"] = CRASHES
    assert (await cluster.deploy(on_network(2))).state == "failed"
    ended = await cluster.roll_back()
    assert (ended.state, ended.error) == ("succeeded", "")
    assert cluster.serving("app") == ["app:1"] * replicas


async def test_of_two_deployments_only_one_succeeds(cluster):
    await cluster.deploy(stack(1))
    second = await cluster.start(stack(2), after=1, request_id="a")
    assert (await cluster.start(stack(2), after=1, request_id="a")).number == second.number
    with pytest.raises(Conflict, match="deployment 2 of stack s was made since"):
        await cluster.start(stack(3), after=1)
    assert (await cluster.deploy(stack(3), after=2)).state == "succeeded"
    assert (await cluster.ended(2)).state == "overtaken"
    cluster.job_s = 100
    fourth = await cluster.start(stack(4))
    await change_web(cluster, update_config=UpdateConfig(parallelism=2))
    assert (await cluster.ended(fourth.number)).error == "service s_web was changed meanwhile"


async def test_rollbacks_go_further_back_and_the_history_shows_changes_by_hand(cluster):
    for version in (1, 2, 3):
        await cluster.deploy(stack(version))
    assert [(await cluster.roll_back()).rollback_to for _ in range(2)] == [2, 1]
    with pytest.raises(Invalid, match="no earlier deployment that succeeded"):
        await cluster.roll_back()
    assert (await cluster.api.deployments.history("s")).changes == ()
    await scale(cluster, 3)
    [change] = (await cluster.api.deployments.history("s")).changes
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
        return cluster.api.deployments.prepare(DeploymentRequest(stack=stack(version))).spec

    for version in (1, 2, 3):
        await cluster.api.stacks.deploy(with_job(version))
        cluster.programs[f"migrate:{version + 1}"] = CRASHES
        await asyncio.sleep(60)
        await crash(cluster)
        assert cluster.serving() == ["web:1"] * 2


async def test_the_first_deployment_of_an_existing_stack_can_be_rolled_back(cluster):
    await cluster.api.stacks.deploy(
        cluster.api.deployments.prepare(DeploymentRequest(stack=stack(1))).spec
    )
    await asyncio.sleep(60)
    cluster.programs["web:2"] = CRASHES
    ended = await cluster.deploy(stack(2), rollback_on_failure=True)
    assert (ended.number, ended.state, ended.rolled_back_by) == (2, "failed", 3)
    assert cluster.serving() == ["web:1"] * 2


async def test_a_rollback_to_the_stack_as_found_does_not_run_its_migration(cluster):
    db, migrate, web = stack(1).services
    once = replace(migrate.task_template, restart_policy=RestartPolicy(condition="none"))
    cluster.programs["migrate:1"] = Program(exits_after_s=0)
    services = db, replace(migrate, task_template=once), web
    await cluster.api.stacks.deploy(replace(stack(1), services=services))
    await asyncio.sleep(60)
    assert ((await cluster.deploy(stack(2))).number, len(migrations(cluster))) == (2, 2)
    assert ((await cluster.roll_back()).state, len(migrations(cluster))) == ("succeeded", 2)
    assert cluster.serving() == ["web:1"] * 2


async def test_the_first_deployment_that_removes_a_secret_has_a_way_back(cluster):
    secrets = *stack(1).secrets, SecretSpec(name="s_old", data=b"x")
    await cluster.api.stacks.deploy(
        cluster.api.deployments.prepare(
            DeploymentRequest(stack=replace(stack(1), secrets=secrets))
        ).spec
    )
    await asyncio.sleep(60)
    cluster.programs["web:2"] = CRASHES
    assert (await cluster.deploy(stack(2), rollback_on_failure=True)).rolled_back_by == 3
    assert [one.spec.data for one in cluster.store.view().find(Secret, name="s_old")] == [b"x"]


@pytest.mark.long_matrix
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
    await change_web(cluster, task_template=replace(template, log_driver=defaults.log_driver))
    with pytest.raises(Forbidden, match="log driver syslog"):
        authorize_exec(cluster.store.view(), cluster.tasks()[0], ci)


async def test_the_history_shows_a_role_no_change_for_a_network_that_it_cannot_see(cluster):
    await cluster.api.networks.create(NetworkSpec(name="front"))
    db = service("db", 1)
    template = replace(db.task_template, networks=(NetworkAttachmentConfig(target="front"),))
    await cluster.deploy(StackSpec(name="s", services=(replace(db, task_template=template),)))
    with acting_as(Caller(name="ann", via="access", role=AccessRole.VIEW, stacks=("s",))):
        assert (await cluster.api.deployments.history("s")).changes == ()


async def test_a_failed_migration_leaves_no_way_around_it(cluster):
    await cluster.deploy(stack(1))
    cluster.programs["migrate:2"] = CRASHES
    for _ in range(2):
        assert (await cluster.deploy(stack(2, web="app"))).state == "failed"
        assert cluster.serving() == ["web:1"] * 2
    with pytest.raises(Invalid, match="s_migrate has not succeeded in deployment 2"):
        await cluster.roll_back(2)
    await cluster.store.update(
        lambda tx: store_one_off_job(tx, "r" * 25, "s", RunConfig(service="web"))
    )
    [run], web = (
        referenced_ids(cluster.api.services.get("r" * 25).spec),
        cluster.api.services.get("s_web"),
    )
    assert referenced_ids(web.spec) == {run}


@pytest.mark.long_matrix
@pytest.mark.parametrize("replicas", [2, 0])
async def test_after_a_failed_migration_tasks_get_a_new_secret_and_keep_their_code(
    cluster, replicas
):
    await cluster.deploy(stack(1))
    cluster.programs["migrate:2"] = CRASHES
    await cluster.deploy(stack(2))
    for data in (b"rotated", b"rotated again"):
        await scale(cluster, replicas)
        await cluster.api.secrets.rotate("s_key", SecretSpec(data=data))
        await asyncio.sleep(60)
        await scale(cluster, 2)
        assert secrets_in_use(cluster) == [data] * 2
        await crash(cluster)
        assert secrets_in_use(cluster) == [data] * 2
        assert cluster.serving() == ["web:1"] * 2
        assert cluster.problems() == ["deployment 2 has failed"]
    assert len(migrations(cluster)) == 2


async def test_a_new_secret_does_not_hide_an_update_that_was_rolled_back(cluster):
    def alone(version):
        app = replace(
            service("app", version), update_config=UpdateConfig(failure_action="rollback")
        )
        return replace(stack(version), services=(app,))

    await cluster.deploy(alone(1))
    cluster.programs["app:2"] = CRASHES
    await cluster.deploy(alone(2))
    await asyncio.sleep(60)
    await cluster.api.secrets.rotate("s_key", SecretSpec(data=b"rotated"))
    await asyncio.sleep(60)
    assert secrets_in_use(cluster, "app") == [b"rotated"]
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
        app = build.service(f"{name}_app", image=image, replicas=0)  # No node has this image.
        return StackSpec(name=name, services=(app.spec,))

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
    await cluster.add_workers("w1")
    spec = everywhere(constraints=["node.hostname==w1"])
    await cluster.deploy(spec)
    await cluster.update_node("w1", availability=Availability.DRAIN)
    await asyncio.sleep(30)
    assert (await cluster.deploy(spec)).state == "failed"


async def test_a_completed_task_on_a_drained_node_does_not_hold_up_a_deployment(cluster):
    await cluster.add_workers("w1")
    spec = everywhere(restart=RestartPolicy(condition="none"))
    await cluster.deploy(spec)
    for task in cluster.tasks("agent"):
        await cluster.exit(task, 0)
    await cluster.update_node("w1", availability=Availability.DRAIN)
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


async def take_away(cluster, how):
    """Return the name of a worker that had a task of `api`."""
    name = max(process.machine.name for process in cluster.simulation.running("s_api"))
    if how == "down":
        await cluster.lose_node(name)
    else:
        await cluster.update_node(name, availability=Availability.DRAIN)
    return name


ABSENCES = list(
    itertools.product(
        [-60, 0, 0.3, 6],
        [("drained", "10s"), ("down", "10s"), ("down", "1h")],
        [(3, "stop-first"), (2, "start-first")],
    )
)


# Every seventh combination is enough to have each value once.
@pytest.mark.long_matrix
@pytest.mark.parametrize(
    ("after_s", "absence", "update"), ABSENCES if IS_LONG_RUN else ABSENCES[1::7], ids=str
)
async def test_a_node_that_is_away_holds_up_no_deployment(cluster, after_s, absence, update):
    how, grace = absence
    replicas, order = update
    cluster.server = Program(stop_s=0.4)
    await cluster.add_workers("w1", "w2")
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
        return {image_of(task) for task in tasks if task.node_id != cluster.node(away).id}

    assert (await cluster.ended(2)).error == ""
    assert images() == {"api:2", "agent:2", "front:2"}
    [warning] = absent_node_warnings(cluster.store.view(), ["s_agent", "s_front"])
    assert warning.startswith(f"node {away} is {how}, so s_agent will")
    assert (await cluster.roll_back()).error == ""
    assert images() == {"api:1", "agent:1", "front:1"}
    await cluster.deploy(one_per_node(3, replicas, order, grace))
    await cluster.reconnect_node(away)
    await cluster.update_node(away, availability=Availability.ACTIVE)
    await asyncio.sleep(60)
    assert cluster.serving("api") == ["api:3"] * replicas
    assert cluster.serving("agent") == ["agent:3"] * 3


async def test_start_first_makes_room_in_each_slot_if_tasks_stop_at_once(cluster):
    await cluster.add_workers("w1", "w2")
    await cluster.deploy(one_per_node(1, 2, "start-first"))
    await take_away(cluster, "drained")
    await asyncio.sleep(60)
    assert (await cluster.deploy(one_per_node(2, 2, "start-first"))).state == "succeeded"


async def test_an_absent_node_does_not_excuse_replicas_that_would_never_fit(cluster):
    await cluster.add_workers("w1", "w2")
    await cluster.deploy(one_per_node(1))
    await take_away(cluster, "drained")
    assert (await cluster.deploy(one_per_node(1, replicas=4))).state == "failed"


async def test_a_replica_without_room_beside_its_files_fails_the_deployment(cluster):
    def release(replicas):
        container = ContainerSpec(image="app:1", mounts=(Mount(source="data", target="/data"),))
        web = build.service("s_web", container_spec=container, replicas=replicas, cpus=3)
        return StackSpec(name="s", services=(web.spec,))

    await cluster.add_workers("w1")
    assert (await cluster.deploy(release(1))).state == "succeeded"
    ended = await cluster.deploy(release(2))
    assert (ended.state, len(cluster.tasks("app"))) == ("failed", 1)
    assert "has its volume data" in ended.error


@pytest.mark.long_matrix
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
        return [
            image_of(task)
            for task in cluster.tasks("front")
            if task.node_id != cluster.node(home).id
        ]

    await cluster.add_workers("w1")
    await cluster.update_node("m1", availability=Availability.PAUSE)
    await cluster.deploy(release(1))
    await cluster.update_node("m1", availability=Availability.ACTIVE)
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


@pytest.mark.long_matrix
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
    assert (await cluster.deploy(site(1, **before))).error == ""
    cluster.programs["migrate:2"] = CRASHES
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
    cluster.job_s = 1000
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
    cluster.programs["migrate:2"] = CRASHES
    for _ in range(2):
        assert (await cluster.deploy(with_worker)).state == "failed"
        assert not cluster.store.view().has(Service, name="s_worker")
    cluster.programs.clear()
    assert (await cluster.deploy(with_worker)).state == "succeeded"


@pytest.mark.long_matrix
@pytest.mark.parametrize("blocked", ["s_migrate", "s_web"])
async def test_a_failed_deployment_leaves_nothing_that_starts_later(cluster, blocked):
    def restrict(spec):
        placement = Placement(constraints=("node.labels.disk==ssd",))
        template = replace(spec.task_template, placement=placement)
        return replace(spec, task_template=template) if spec.name == blocked else spec

    await cluster.deploy(stack(1))
    second = replace(stack(2), services=tuple(map(restrict, stack(2).services)))
    assert (await cluster.deploy(second)).state == "failed"
    await cluster.update_node("m1", labels={"disk": "ssd"})
    await asyncio.sleep(60)
    assert cluster.serving() == ["web:1"] * 2
    assert (migrations(cluster)[-1].image == "migrate:2") == (blocked == "s_web")
    assert (await cluster.deploy(second)).state == "succeeded"
    assert cluster.serving() == ["web:2"] * 2
