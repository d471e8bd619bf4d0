"""Tests the API operations on services: what they store, refuse and find."""

import asyncio
import re
from typing import Any

import pytest
from msgspec.structs import replace

from common import generic_resources
from common.errors import Conflict, Invalid, NotFound, NotSupported, ShoalError
from common.model.access_control import AccessRole, Caller
from common.model.caller_context import acting_as
from common.model.extension_labels import STACK
from common.model.mounts import BindOptions, Mount, TmpfsOptions
from common.model.node import ManagerStatus
from common.model.service import (
    Endpoint,
    EndpointSpec,
    GlobalJob,
    ReplicatedJob,
    ReplicatedService,
    Service,
    ServiceMode,
    ServiceSpec,
    UpdateConfig,
    UpdateStatus,
)
from common.model.task import (
    ConfigReference,
    ContainerSpec,
    FileTarget,
    HealthConfig,
    LogDriver,
    NetworkAttachmentConfig,
    Placement,
    PlacementPreference,
    PortConfig,
    ResourceRequirements,
    Resources,
    RestartPolicy,
    SecretReference,
    SpreadOver,
    TaskSpec,
    TaskState,
)
from manager.access.store_guard import AccessGuard
from manager.api.services import count_service_tasks
from manager.specs import revisions
from tests.support import build
from tests.unit.manager.api.conftest import World

CONTAINER = ContainerSpec(image="web:1")


CREDENTIALS = ConfigReference(config_id="c", runtime={})
SPREADING = Mount(type="bind", source="/x", target="/x", bind_options=BindOptions(propagation="up"))
BOTH = ServiceMode(global_job=GlobalJob(), replicated=ReplicatedService())
JOB = ServiceMode(replicated_job=ReplicatedJob())
NEGATIVE_JOB = ServiceMode(replicated_job=ReplicatedJob(total_completions=-1))


def secret(name: str, target: str = "") -> SecretReference:
    return SecretReference(secret_id="id", secret_name=name, file=FileTarget(name=target or name))


def spec(name: str = "web", **more: Any) -> ServiceSpec:
    return build.service(name, **more).spec


def with_task(**fields: Any) -> ServiceSpec:
    return replace(spec(), task_template=replace(build.task_spec(), **fields))


def with_container(**fields: Any) -> ServiceSpec:
    return with_task(container_spec=replace(CONTAINER, **fields))


def limits(**amount: int) -> ServiceSpec:
    return with_task(resources=ResourceRequirements(limits=Resources(**amount)))


def published(*ports: PortConfig, mode: str = "") -> ServiceSpec:
    return spec(ports=ports, mode=mode)


def on_host(host_ip: str = "") -> PortConfig:
    return build.port(80, 8080, publish_mode="host", host_ip=host_ip)


BAD = [
    (spec("a b"), Invalid, "service name 'a b' is not valid"),
    (spec("x" * 64), Invalid, "63 at most"),
    (spec(replicas=-1), Invalid, "replicas is -1"),
    (spec(replicas=10**9), Invalid, "replicas is 1000000000"),
    (replace(spec(), mode=BOTH), Invalid, "several modes are given"),
    (replace(spec(update=UpdateConfig()), mode=JOB), Invalid, "no update"),
    (replace(spec(), mode=NEGATIVE_JOB), Invalid, "total completions is -1"),
    (with_container(image=""), Invalid, "image is missing"),
    (with_container(image="UPPER:::bad"), Invalid, "invalid reference format"),
    (with_container(image="a b"), Invalid, "invalid reference format"),
    (with_container(dir="rel"), Invalid, "working directory 'rel' is not an absolute path"),
    (with_container(env=("=x",)), Invalid, "'=x' has no name"),
    (with_container(oom_score_adj=1001), Invalid, "use -1000 to 1000"),
    (with_container(env=("A=" + "x" * 500_000,)), Invalid, "at most 500000 are possible"),
    (with_container(env=("A={{.Foo}}",)), Invalid, r"template {{.Foo}} cannot be expanded"),
    (with_container(env=("A={{",)), Invalid, "template '{{' has no end"),
    (with_container(hostname="{{.Task.Slut}}"), Invalid, "no field .Task.Slut; there are"),
    (
        with_container(privileges={"SELinuxContext": {"Level": "s0"}}),
        NotSupported,
        "Privileges.SELinuxContext = {'Level': 's0'} is not supported",
    ),
    (with_task(force_update=-1), Invalid, "force update is -1; use 0 or more"),
    (
        with_container(mounts=(Mount(type="volume", source="{{.X}}", target="/x"),)),
        Invalid,
        "template {{.X}} cannot",
    ),
    (with_task(resources=ResourceRequirements(swap_bytes=0)), Invalid, "no memory-limit was set"),
    (
        with_task(resources=ResourceRequirements(memory_swappiness=101)),
        Invalid,
        "memory swappiness is 101",
    ),
    (with_task(container_spec=None), Invalid, "no container spec"),
    (with_task(plugin_spec={"Name": "x"}), NotSupported, "plugin"),
    (with_task(network_attachment_spec={}), NotSupported, "attachment"),
    (with_task(runtime="plugin"), NotSupported, "runtime 'plugin'"),
    (with_task(log_driver=LogDriver(name="splunk")), NotSupported, "driver 'splunk'"),
    (with_container(secrets=(SecretReference(secret_id="s"),)), Invalid, "no name"),
    (with_container(secrets=(secret("key"),)), Invalid, "secret key not found"),
    (with_container(secrets=(secret("key", "../passwd"),)), Invalid, "plain path"),
    (with_container(secrets=(secret("a", "x"), secret("b", "/run/secrets/x"))), Invalid, "has t"),
    (
        with_container(configs=(ConfigReference(config_id="c", runtime={}),)),
        NotSupported,
        "R",
    ),
    (limits(memory_bytes=1), Invalid, "memory limit is 1 bytes; use at least 4 MiB"),
    (limits(memory_bytes=-1), Invalid, "memory limit"),
    (limits(nano_cpus=999_999), Invalid, "at least 0.001"),
    (limits(nano_cpus=-1), Invalid, "CPU limit"),
    (limits(pids=-2), Invalid, "pids limit is -2"),
    (with_task(restart_policy=RestartPolicy(condition="often")), Invalid, "'often'"),
    (with_task(restart_policy=RestartPolicy(delay=-1)), Invalid, "restart delay is -1"),
    (with_task(restart_policy=RestartPolicy(window=-1)), Invalid, "restart window is -1"),
    (spec(update=UpdateConfig(delay=-1)), Invalid, "update_config delay is -1"),
    (spec(update=UpdateConfig(parallelism=-1)), Invalid, "parallelism is -1"),
    (spec(update=UpdateConfig(failure_action="panic")), Invalid, "'panic'"),
    (spec(rollback=UpdateConfig(failure_action="again")), Invalid, "rollback_config"),
    (spec(update=UpdateConfig(max_failure_ratio=1.5)), Invalid, "ratio is 1.5"),
    (spec(update=UpdateConfig(max_failure_ratio=float("nan"))), Invalid, "ratio is nan"),
    (spec(update=UpdateConfig(order="sideways")), Invalid, "'sideways'"),
    (spec(constraints=["node.role=manager"]), Invalid, "no == or !="),
    (with_task(placement=Placement(max_replicas=-1)), Invalid, "max replicas"),
    (with_container(mounts=(Mount(target="data"),)), Invalid, "'data' is not an absolute"),
    (with_container(mounts=(Mount(type="npipe", target="/x"),)), NotSupported, "npipe"),
    (
        with_container(mounts=(Mount(type="bind", source="x", target="/x"),)),
        Invalid,
        "source 'x'",
    ),
    (with_container(mounts=(Mount(target="/x"), Mount(target="/x/"))), Invalid, "two mounts"),
    (with_container(mounts=(Mount(source="/data", target="/x"),)), Invalid, "give type bind"),
    (with_container(mounts=(SPREADING,)), Invalid, "mount /x: propagation 'up' is not known"),
    (
        with_container(mounts=(Mount(target="/x", tmpfs_options=TmpfsOptions(size_bytes=1)),)),
        Invalid,
        "TmpfsOptions go with type tmpfs, not volume",
    ),
    (with_container(healthcheck=HealthConfig(interval=10)), Invalid, "interval is 10 ns"),
    (with_container(stop_grace_period=-1), Invalid, "grace"),
    (published(PortConfig(target_port=0)), Invalid, "target port 0"),
    (published(PortConfig(target_port=80, published_port=70000)), Invalid, "70000"),
    (published(PortConfig(target_port=80, protocol="sctp")), NotSupported, "sctp"),
    (published(build.port(80, 8080), build.port(81, 8080)), Invalid, "published twice"),
    (published(build.port(80, 8080), on_host()), Invalid, "published twice"),
    (published(on_host("127.0.0.1"), on_host()), Invalid, "published twice"),
    (published(on_host("0.0.0.0"), on_host("127.0.0.1")), Invalid, "published twice"),
    (published(PortConfig(target_port=80, host_ip="127.0.0.1")), Invalid, "publish mode host"),
    (
        published(PortConfig(target_port=80, publish_mode="host", host_ip="::1")),
        Invalid,
        "'::1' is not an IPv4 address",
    ),
    (published(build.port(80, 8080), mode="dnsrr"), Invalid, "dnsrr"),
    (spec(mode="lvs"), Invalid, "endpoint mode 'lvs'"),
    (spec(networks=["nowhere"]), NotFound, "network nowhere not found"),
    (spec(networks=["none"]), NotFound, "network none not found"),
    (spec(networks=["host", "bridge"]), Invalid, "cannot be combined with other networks"),
    (spec(networks=["host"], ports=[build.port()]), Invalid, "publish none"),
]


@pytest.mark.parametrize(("bad", "error", "says"), BAD, ids=[case[2] for case in BAD])
async def test_an_invalid_service_is_refused_with_the_field(
    world: World, bad: ServiceSpec, error: type[ShoalError], says: str
) -> None:
    """The error has one line, and the service is not stored."""
    with pytest.raises(error) as caught:
        await world.api.services.create(bad)
    assert says in str(caught.value)
    assert "\n" not in str(caught.value)
    assert not world.store.view().find(Service)


async def test_ports_of_the_cluster_itself_cannot_be_published(world: World) -> None:
    manager = replace(
        build.node("m1", id="m1"), manager_status=ManagerStatus(addr="192.0.2.1:2377")
    )
    await world.put(manager)
    for port in (build.port(80, 2377), build.port(80, 4789, protocol="udp")):
        with pytest.raises(Conflict, match="is used by the cluster itself; publish another port"):
            await world.api.services.create(published(port))
    assert not world.store.view().find(Service)
    await world.api.services.create(published(build.port(80, 2377, protocol="udp")))


async def test_a_service_is_stored_with_replicas_and_network_ids(world: World) -> None:
    await world.put(build.network("front", id="net1"))
    wanted = replace(
        spec(),
        mode=ServiceMode(replicated=ReplicatedService()),
        networks=(
            NetworkAttachmentConfig(target="front", aliases=("www",)),
            NetworkAttachmentConfig(target="ingress"),
        ),
    )
    made = await world.api.services.create(wanted)
    assert made.spec.mode.replicated == ReplicatedService(replicas=1)
    assert made.spec.networks == ()
    assert made.spec.task_template.networks == (
        NetworkAttachmentConfig(target="net1", aliases=("www",)),
    )
    assert made.spec_version == made.version
    assert world.api.services.get(made.id[:6]) == made == world.api.services.get("web")


async def test_an_update_config_is_stored_with_its_defaults(world: World) -> None:
    """Otherwise, clients would read parallelism 0, and send it back with their next change.

    Parallelism 0 means all tasks at once. Docker stores the defaults, too.
    """
    made = await world.api.services.create(
        spec(update=UpdateConfig(delay=1), rollback=UpdateConfig(parallelism=0))
    )
    whole = UpdateConfig(parallelism=1, failure_action="pause", order="stop-first")
    assert made.spec.update_config == replace(whole, delay=1)
    assert made.spec.rollback_config == replace(whole, parallelism=0)


async def test_a_spec_is_stored_with_the_fields_that_docker_always_shows(world: World) -> None:
    bare = replace(with_task(restart_policy=RestartPolicy()), endpoint_spec=EndpointSpec())
    made = (await world.api.services.create(bare)).spec
    template = made.task_template
    assert template.container_spec == replace(CONTAINER, isolation="default")
    assert template.runtime == "container"
    assert template.restart_policy == RestartPolicy(condition="any", max_attempts=0)
    assert made.endpoint_spec == EndpointSpec(mode="vip")


async def test_a_port_that_the_cluster_chose_for_a_service_is_in_use(world: World) -> None:
    """A port that a service released is free."""
    wishes = (build.port(80, 0), build.port(81, 8081))
    had = (build.port(80, 30000), build.port(81, 8081))
    web = build.service("web", ports=wishes[:1])
    given = Endpoint(spec=EndpointSpec(ports=wishes), ports=had)
    await world.put(replace(web, endpoint=given))
    with pytest.raises(Conflict, match="'30000' is already in use by service web"):
        await world.api.services.create(spec("other", ports=[build.port(80, 30000)]))
    await world.api.services.create(spec("other", ports=[build.port(80, 8081)]))


async def test_two_services_cannot_have_the_same_name_or_port(world: World) -> None:
    await world.api.services.create(published(build.port(80, 8080)))
    with pytest.raises(
        Conflict, match="name conflicts with an existing object: service web already"
    ):
        await world.api.services.create(spec())
    other = spec("other", ports=[build.port(80, 8080)])
    with pytest.raises(Conflict, match="'8080' is already in use by service web"):
        await world.api.services.create(other)
    await world.api.services.create(spec("udp", ports=[build.port(80, 8080, protocol="udp")]))
    host = spec("host", ports=[build.port(80, 8080, publish_mode="host")])
    with pytest.raises(Conflict, match="'8080' is already in use by service web"):
        await world.api.services.create(host)
    await world.api.services.remove("web")
    await world.api.services.create(other)


async def test_a_service_without_a_name_gets_a_random_name(world: World) -> None:
    first, second = [await world.api.services.create(spec("")) for _ in range(2)]
    assert first.spec.name != second.spec.name
    assert re.fullmatch(r"[a-z]+-[a-z]+", first.spec.name)


async def test_a_removed_service_is_not_found(world: World) -> None:
    made = await world.api.services.create(spec())
    await world.api.services.remove(made.id)
    assert world.api.services.list({}) == []
    for ref in (made.id, "web"):
        with pytest.raises(NotFound, match=f"service {ref} not found"):
            world.api.services.get(ref)
    with pytest.raises(NotFound):
        await world.api.services.remove("web")
    assert (await world.api.services.create(spec())).id != made.id


async def test_a_service_can_be_updated_and_rolled_back(world: World) -> None:
    services = world.api.services
    one = await services.create(spec(image="one"))
    two = await services.update("web", one.version.index, spec(image="two"))
    found = two.spec.task_template.container_spec
    assert found == replace(CONTAINER, image="two", isolation="default")
    assert two.previous_spec == one.spec
    assert two.previous_spec_version == one.spec_version
    back = await services.update("web", two.version.index, spec(), rollback="previous")
    assert (back.spec, back.previous_spec) == (one.spec, two.spec)
    assert back.update_status is not None
    assert back.update_status.state == "rollback_started"
    new = await services.create(spec("new"))
    with pytest.raises(Invalid, match="does not have a previous spec"):
        await services.update("new", new.version.index, spec("new"), rollback="previous")


async def test_a_request_for_the_spec_of_a_running_rollback_is_no_rollback(world: World) -> None:
    """Otherwise its client would report the end of the rollback as a failure."""
    services = world.api.services
    one = await services.create(spec(image="one"))
    two = await services.update("web", one.version.index, spec(image="two"))
    back = await services.update("web", two.version.index, spec(), rollback="previous")
    again = await services.update("web", back.version.index, spec(image="one"))
    assert again.update_status is None
    assert again.spec == again.previous_spec == one.spec


async def test_a_port_can_be_published_at_several_addresses_of_a_node(world: World) -> None:
    await world.api.services.create(published(on_host("127.0.0.1"), on_host("192.0.2.1")))


async def test_an_update_of_an_old_version_is_refused(world: World) -> None:
    """Writes of the cluster itself do not count as changes."""
    services = world.api.services
    one = await services.create(spec(image="one"))
    await world.put(replace(one, update_status=UpdateStatus(state="completed")))
    two = await services.update("web", one.version.index, spec(image="two"))
    for version in (one.version.index, two.version.index + 1, 0, -1):
        with pytest.raises(Conflict, match="update out of sequence"):
            await services.update("web", version, spec(image="three"))
    assert services.get("web") == two


async def test_the_second_of_two_simultaneous_updates_is_refused(world: World) -> None:
    """The first change is not committed yet, so the error cannot name its version."""
    services = world.api.services
    seen = (await services.create(spec(image="one"))).version.index
    first, second = await asyncio.gather(
        *(services.update("web", seen, spec(image=image)) for image in ("two", "three")),
        return_exceptions=True,
    )
    assert not isinstance(first, BaseException)
    assert str(second) == (
        f"update out of sequence: service web is no longer at version {seen}; "
        "read it again and repeat the change"
    )


async def test_the_name_and_mode_of_a_service_cannot_be_changed(world: World) -> None:
    made = await world.api.services.create(spec())
    version = made.version.index
    with pytest.raises(NotSupported, match="renaming"):
        await world.api.services.update("web", version, spec("other"))
    with pytest.raises(NotSupported, match=r"mode change is not allowed \(replicated to global\)"):
        await world.api.services.update("web", version, spec(global_=True))
    with pytest.raises(Invalid, match="replicas is -1"):
        await world.api.services.update("web", version, spec(replicas=-1))
    assert world.api.services.get("web") == made


@pytest.mark.parametrize(("state", "kept"), [("paused", False), ("updating", True)])
async def test_an_update_with_the_same_spec_continues_a_paused_update(
    world: World, state: str, kept: bool
) -> None:
    """The previous spec stays the same."""
    one = await world.api.services.create(spec(image="one"))
    two = await world.api.services.update("web", one.version.index, spec(image="two"))
    await world.put(replace(two, update_status=UpdateStatus(state=state)))
    again = await world.api.services.update("web", two.version.index, spec(image="two"))
    assert (again.update_status is not None) is kept
    assert again.previous_spec == one.spec


@pytest.mark.parametrize(
    ("filters", "names"),
    [
        ({}, ["web", "worker", "every"]),
        ({"name": ["we"]}, ["web"]),
        ({"name": ["web", "every"]}, ["web", "every"]),
        ({"label": ["tier"]}, ["web", "worker"]),
        ({"label": ["tier=front"]}, ["web"]),
        ({"label": ["tier", "tier=front"]}, ["web"]),
        ({"mode": ["global"]}, ["every"]),
        ({"mode": ["replicated"], "name": ["wo"]}, ["worker"]),
        ({"id": ["zzz"]}, []),
        ({"runtime": ["container"]}, ["web", "worker", "every"]),
    ],
)
async def test_services_can_be_filtered(
    world: World, filters: dict[str, list[str]], names: list[str]
) -> None:
    await world.api.services.create(spec(labels={"tier": "front"}))
    await world.api.services.create(spec("worker", labels={"tier": "back"}))
    await world.api.services.create(spec("every", global_=True))
    found = [service.spec.name for service in world.api.services.list(filters)]
    assert sorted(found) == sorted(names)


async def test_unknown_filters_are_refused(world: World) -> None:
    with pytest.raises(Invalid, match="filter 'colour' is not known"):
        world.api.services.list({"colour": ["red"]})
    await world.api.services.create(spec())
    with pytest.raises(Invalid, match="mode=fast"):
        world.api.services.list({"mode": ["fast"]})


async def test_services_are_listed_with_running_and_desired_tasks(world: World) -> None:
    web = await world.api.services.create(spec(replicas=3))
    every = await world.api.services.create(spec("every", global_=True))
    await world.put(
        build.task(web, slot=1, id="a", state=TaskState.RUNNING),
        build.task(web, slot=2, id="b", state=TaskState.STARTING),
        build.task(web, slot=3, id="c", state=TaskState.RUNNING, desired=TaskState.SHUTDOWN),
        build.task(every, slot=0, id="d", node="n1", state=TaskState.RUNNING),
        build.task(every, slot=0, id="e", node="n2", state=TaskState.FAILED),
    )
    status = world.api.services.task_counts()
    assert (status[web.id].running_tasks, status[web.id].desired_tasks) == (1, 3)
    assert (status[every.id].running_tasks, status[every.id].desired_tasks) == (1, 2)


async def test_tasks_can_be_filtered_and_listed_in_pages(world: World) -> None:
    web = await world.api.services.create(spec())
    await world.put(
        build.node("box", id="node1"),
        build.task(web, id="aaaa1", node="node1", state=TaskState.RUNNING),
        build.task(
            web,
            id="bbbb1",
            spec=TaskSpec(),
            spec_version=None,
            state=TaskState.FAILED,
            desired=TaskState.SHUTDOWN,
        ),
    )
    tasks = world.api.tasks

    def ids(**filters: str) -> list[str]:
        wanted = {name.strip("_").replace("_", "-"): [value] for name, value in filters.items()}
        return [task.id for task in tasks.list(wanted)]

    both = ["aaaa1", "bbbb1"]
    assert ids(service="web") == ids(service=web.id) == ids(service=web.id[:8]) == both
    with pytest.raises(NotFound, match="node other not found"):
        ids(service="web", node="other")
    assert ids(node="box") == ids(node="node1") == ids(desired_state="running") == ["aaaa1"]
    assert ids(desired_state="shutdown") == ids(id="bbbb") == ["bbbb1"]
    assert ids(name="web.1.a") == ["aaaa1"]
    current = tasks.list({"_up-to-date": ["true"], "service": ["web"]})
    assert [task.id for task in current] == ["aaaa1"]
    with pytest.raises(Invalid, match="desired-state=asleep"):
        ids(desired_state="asleep")
    assert tasks.get("aaaa").id == "aaaa1"
    every, after, pages = tasks.list({}), "", []
    while page := tasks.list_page({}, 1, after):
        pages.append(len(page))
        assert [task.id for task in page] == sorted(t.id for t in every if t.id > after)[:1]
        after = page[-1].id
    assert sum(pages) == len(every) == 2
    with pytest.raises(NotFound, match="service none not found"):
        tasks.list_page({"service": ["none"]}, 2)
    with pytest.raises(Invalid, match="limit=0 is not valid"):
        tasks.list_page({}, 0)
    with pytest.raises(NotFound, match="task none not found"):
        tasks.get("none")


def test_completed_tasks_of_a_global_job_do_not_count_as_desired() -> None:
    """Clients calculate the total from the numbers of completed and desired tasks."""
    job = build.service("job")
    job = replace(job, spec=replace(job.spec, mode=ServiceMode(global_job=GlobalJob())))
    complete = TaskState.COMPLETE
    done = build.task(job, id="a", node="a", desired=complete, state=complete)
    going = build.task(job, id="b", node="b", desired=complete, state=TaskState.RUNNING)
    status = count_service_tasks(job, [done, going], set())
    assert (status.completed_tasks, status.running_tasks, status.desired_tasks) == (1, 1, 1)


def test_a_global_service_desires_one_task_on_each_node() -> None:
    """During an update, the number stays the same."""
    agent = build.service("agent", global_=True)
    states = {"a": TaskState.RUNNING, "b": TaskState.STARTING}
    tasks = [build.task(agent, id=id, slot=0, node="n1", state=states[id]) for id in states]
    status = count_service_tasks(agent, tasks, set())
    assert (status.running_tasks, status.desired_tasks) == (1, 1)


HOST_PORT = [PortConfig(target_port=80, published_port=8080, publish_mode="host")]
START_FIRST = UpdateConfig(order="start-first")


@pytest.mark.parametrize(
    ("settings", "warned"),
    [
        pytest.param({"replicas": 3, "ports": HOST_PORT}, True, id="a task on each node"),
        pytest.param({"replicas": 2, "ports": HOST_PORT}, False, id="a node is left"),
        pytest.param(
            {"replicas": 2, "ports": HOST_PORT, "constraints": ["node.id != n1"]},
            True,
            id="but it does not fit",
        ),
        pytest.param({"global_": True, "ports": HOST_PORT}, True, id="global"),
        pytest.param({"global_": True}, False, id="without ports"),
        pytest.param({"replicas": 6, "max_replicas": 2}, True, id="as many as each node may have"),
    ],
)
async def test_start_first_without_space_for_a_new_task_gives_a_warning(
    world: World, settings: dict[str, Any], warned: bool
) -> None:
    await world.store.update(lambda tx: [tx.put(build.node(id)) for id in ("n1", "n2", "n3")])
    most = settings.pop("max_replicas", 0)
    spec = build.service("web", update=START_FIRST, **settings).spec
    if most:
        placement = replace(spec.task_template.placement or Placement(), max_replicas=most)
        spec = replace(spec, task_template=replace(spec.task_template, placement=placement))
    made = await world.api.services.create(spec)
    assert bool(world.api.services.warnings(made.id)) is warned
    calm = await world.api.services.update(
        made.id, made.version.index, replace(spec, update_config=None)
    )
    assert not world.api.services.warnings(calm.id)


async def test_values_that_swarm_accepts_and_ignores_are_accepted(world: World) -> None:
    """Public stack files contain such values."""
    over = PlacementPreference(spread=SpreadOver(spread_descriptor="node.id"))
    kinds = (
        generic_resources.discrete_resource("gpu", 0),
        generic_resources.discrete_resource("ssd", 1),
    )
    given = with_task(
        container_spec=replace(CONTAINER, healthcheck=HealthConfig(test=("curl", "-f"))),
        placement=Placement(preferences=(over,)),
        resources=ResourceRequirements(
            limits=Resources(pids=-1), reservations=Resources(generic_resources=kinds)
        ),
        networks=(NetworkAttachmentConfig(target="front", aliases=("_db", "Überall")),),
    )
    port = PortConfig(target_port=80, protocol="TCP", publish_mode="overlay")
    await world.put(build.network("front", id="net1"))
    made = await world.api.services.create(
        replace(given, endpoint_spec=EndpointSpec(ports=(port,)))
    )
    template, endpoint = made.spec.task_template, made.spec.endpoint_spec
    assert template.container_spec is not None
    assert template.container_spec.healthcheck == HealthConfig(test=("NONE", "curl", "-f"))
    assert template.resources is not None
    assert template.resources.limits == Resources()
    assert template.resources.reservations == Resources(generic_resources=kinds[1:])
    assert template.networks[0].aliases == ("_db", "Überall")
    assert endpoint is not None
    assert (endpoint.ports[0].protocol, endpoint.ports[0].publish_mode) == ("tcp", "ingress")
    health, spread = world.api.services.warnings(made.id)
    assert "runs without a health check: its test begins with 'curl'" in health
    assert "is not spread over 'node.id', which is not a label" in spread


async def test_the_previous_spec_equals_the_present_one_after_no_change(world: World) -> None:
    """Update tools compare the two, and report an update if they differ. A rollback still works."""
    one = await world.api.services.create(spec(image="one"))
    two = await world.api.services.update("web", one.version.index, spec(image="two"))
    again = await world.api.services.update("web", two.version.index, spec(image="two"))
    assert again.previous_spec == again.spec == two.spec
    back = await world.api.services.update("web", again.version.index, spec(), rollback="previous")
    assert back.spec == one.spec


@pytest.mark.parametrize(
    ("history", "advised"),
    [
        ("a b bad b!", 1),
        ("a bad a!", None),
        ("a b bad b! worse b!", 1),
        ("a b paused bad b!", 1),
        ("a b unwanted b? bad b!", 1),
        ("a bad a! b worse b!", 3),
    ],
)
async def test_a_refused_rollback_never_advises_a_revision_that_was_rolled_back(
    world: World, history: str, advised: int | None
) -> None:
    """`history` has images: ! marks the rollback of a failed update, ? one by the user."""
    service = await with_history(world, history)
    with pytest.raises(Invalid, match="rolled back already") as refusal:
        await world.api.services.update("web", service.version.index, spec(), rollback="previous")
    assert re.findall(r"--to (\d+)", str(refusal.value)) == ([str(advised)] if advised else [])


async def test_a_rollback_after_an_update_without_a_change_skips_a_failed_revision(
    world: World,
) -> None:
    service = await with_history(world, "a b bad b!")
    same = await world.api.services.update("web", service.version.index, service.spec)
    back = await world.api.services.update("web", same.version.index, spec(), rollback="previous")
    assert back.spec.task_template.container_spec.image == "a"


async def with_history(world: World, history: str) -> Service:
    first, *later = history.split()
    service = await world.api.services.create(spec(image=first))
    for word in later:
        cause = {"!": "rollback of a failed update", "?": "rollback"}.get(word[-1], "update")
        template = service.spec.task_template
        container = replace(template.container_spec, image=word.rstrip("!?"))
        changed = replace(service.spec, task_template=replace(template, container_spec=container))
        service = revisions.with_new_revision(service, changed, cause, service.created_at)
    await world.put(service)
    return world.api.services.get("web")


async def test_a_refused_rollback_names_a_revision_to_return_to(world: World) -> None:
    """There is no previous spec."""
    one = await world.api.services.create(spec(image="one"))
    two = await world.api.services.update("web", one.version.index, spec(image="two"))
    await world.put(replace(two, previous_spec=None))
    with pytest.raises(Invalid, match="`service rollback --to 1 web`"):
        await world.api.services.update("web", two.version.index, spec(), rollback="previous")


async def test_the_publish_mode_may_be_in_capitals(world: World) -> None:
    port = PortConfig(target_port=80, publish_mode="Host")
    made = await world.api.services.create(build.service(ports=[port]).spec)
    assert made.spec.endpoint_spec is not None
    assert made.spec.endpoint_spec.ports[0].publish_mode == "host"


async def test_a_role_does_not_shorten_the_pages_of_another_client(world: World) -> None:
    await world.put(build.task(id="a"), build.task(id="b"))
    own = build.service("shop_web", labels={STACK: "shop"})
    await world.put(own, build.task(own, id="c"))
    world.store._guard = AccessGuard()
    with acting_as(Caller(name="ci", via="access", role=AccessRole.DEPLOY, stacks=("shop",))):
        assert [task.id for task in world.api.tasks.list_page({}, 9)] == ["c"]
    assert [task.id for task in world.api.tasks.list_page({}, 9, "a")] == ["b", "c"]
