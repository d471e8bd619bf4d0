"""Tests what a run takes from its service, where it runs, and when it is refused."""

import msgspec
import pytest
from msgspec.structs import replace

from common.errors import Conflict, Invalid, NotFound
from common.model import proxy_network
from common.model.extension_labels import RUN_OF, STACK
from common.model.mounts import Mount
from common.model.node import NodeState, VolumeInventory
from common.model.service import Service
from common.model.stack_run import RunConfig
from common.model.task import ContainerSpec, NetworkAttachmentConfig, TaskState
from common.model.task_template import build_template_context, expand
from common.model.volume import VolumeHome
from common.protocol.endpoint_table import NetworkChange, OverlayEndpoint, ServiceEntry
from manager.api import validate
from manager.api.services import store_service_update
from manager.api.stack_run import store_one_off_job
from manager.deployments import one_off_jobs
from manager.dispatcher.assignments.endpoint_entries import service_entries
from manager.volume_rules import consumers
from tests.support import build
from tests.support.fakes.memory_proposer import memory_store
from worker.network.dns.name_resolution import NetworkScope, lookup
from worker.network.endpoint_table import EndpointTable


def node(name, *volumes, **more):
    return replace(build.node(name, **more), volumes=VolumeInventory(plain=volumes))


def service(name="db", volume="data", replicas=1, read_only=False, **container):
    mount = Mount(type="volume", source=volume, target="/data", read_only=read_only)
    spec = ContainerSpec(image="db:1", mounts=(mount,) if volume else (), **container)
    labels = {STACK: "shop"}
    return build.service(f"shop_{name}", replicas=replicas, labels=labels, container_spec=spec)


def home(of, node_id, volume="data"):
    name = of.spec.name
    return VolumeHome(
        id=f"{name}/{volume}", volume=volume, service=name, service_id=of.id, node_id=node_id
    )


async def stored(*objects):
    store = memory_store()
    await store.update(lambda tx: [tx.put(one) for one in objects])
    await store.update(lambda tx: tx.put(build.cluster()))
    return store


async def run(store, *cmd, name="db", **more):
    id = f"run{store.version}"
    config = RunConfig(service=name, cmd=cmd, **more)
    await store.update(lambda tx: store_one_off_job(tx, id, "shop", config))
    return store.view().get(Service, id)


def where(job):
    return job.spec.task_template.placement.constraints


async def test_a_run_gets_nothing_that_leads_requests_to_it_or_repeats_it():
    web = service("web", "", labels={"traefik.enable": "true"}, env=("A=1", "B=2"), hostname="web")
    wishes = (
        NetworkAttachmentConfig(target="net", aliases=("web",)),
        NetworkAttachmentConfig(target=proxy_network.NETWORK_ID),
    )
    labels = {"shoal.route": "a.test:80", "shoal.depends_on": "db", "traefik.enable": "true"}
    spec = replace(
        build.service(ports=[build.port(80, 80)]).spec,
        name="shop_web",
        labels={STACK: "shop"} | labels,
        task_template=replace(web.spec.task_template, networks=wishes),
    )
    view = (await stored(node("a"))).view()
    made = one_off_jobs.build_job_spec(view, replace(web, spec=spec), RunConfig(env=("B=3",)), "id")
    container = made.task_template.container_spec
    assert (made.labels, container.labels, container.hostname) == ({STACK: "shop"}, {}, "")
    assert made.task_template.networks == (replace(wishes[0], aliases=("web-run-id",)),)
    assert (made.endpoint_spec.ports, container.healthcheck.test) == ((), ("NONE",))
    assert (container.env, made.task_template.restart_policy.condition) == (("A=1", "B=3"), "none")


@pytest.mark.parametrize(
    ("cmd", "entrypoint", "wanted"),
    [
        ((), (), (("init",), ("serve",))),
        (("ls",), (), (("init",), ("ls",))),
        ((), ("sh",), (("sh",), ())),
        (("ls",), ("",), (("",), ("ls",))),
    ],
)
async def test_commands_and_entrypoints_are_replaced_as_in_compose(cmd, entrypoint, wanted):
    store = await stored(node("a"), service(volume="", command=("init",), args=("serve",)))
    container = (await run(store, *cmd, entrypoint=entrypoint)).spec.task_template.container_spec
    assert (container.command, container.args) == wanted


async def test_a_run_goes_to_the_home_and_gets_none_of_its_own():
    db = service(volume="{{.Service.Name}}-{{.Task.Slot}}")
    nodes = node("a", "shop_db-1"), node("b", "shop_db-1")
    job = await run(await stored(*nodes, db, home(db, "b", "shop_db-1")), "psql")
    assert where(job) == ("node.id in (b)",)
    assert job.spec.task_template.container_spec.mounts[0].source == "shop_db-1"
    assert consumers.is_helper_job(job.spec)


async def test_a_run_finds_the_files_of_replicas():
    web = service(replicas=2)
    nodes = node("a"), node("b", "data"), node("c", "data")
    assert where(await run(await stored(*nodes, web), "ls")) == ("node.id in (b)",)
    task = build.task(web, node="c", state=TaskState.RUNNING)
    assert where(await run(await stored(*nodes, web, task), "ls")) == ("node.id in (c)",)


@pytest.mark.parametrize(
    ("other", "at", "words"),
    [
        (node("b", "data", state=NodeState.DOWN), "b", "waits for b, which is down"),
        (node("b", "data"), "", "needs a new home"),
    ],
)
async def test_a_run_never_starts_with_an_empty_volume_elsewhere(other, at, words):
    store = await stored(node("a"), other, service(), home(service(), at))
    with pytest.raises(Conflict, match=words):
        await run(store, "psql")


@pytest.mark.parametrize(
    ("own", "typed", "is_server"),
    [
        ("", "", True),
        ("", "-c fsync=off", True),
        ("", "/usr/bin/postgres --single", True),
        ("server /data", "server /data --quiet", True),
        ("", "psql -h db -U postgres", False),
        ("python manage.py runserver", "python manage.py shell", False),
    ],
)
async def test_a_server_is_not_started_twice_on_its_volume(own, typed, is_server):
    async def is_refused(**more):
        db = service(args=tuple(own.split()), **more)
        try:
            await run(await stored(node("a", "data"), db), *typed.split())
        except Conflict as error:
            return "shoal service exec -it shop_db" in str(error) or error
        return False

    assert await is_refused() is is_server
    for harmless in ({"replicas": 0}, {"read_only": True}, {"volume": ""}):
        assert await is_refused(**harmless) is False


async def test_a_stopped_database_is_run_only_once_and_not_beside_another_service():
    db, other = service(replicas=0), service("old")
    store = await stored(node("a", "data"), db)
    first = await run(store)
    task = replace(build.task(first, node="a"), service_annotations=first.spec)
    await store.update(lambda tx: tx.put(task))
    with pytest.raises(Conflict, match=f"exec -it {first.spec.name}"):
        await run(store)
    task = build.task(other, node="a", state=TaskState.RUNNING)
    store = await stored(node("a", "data"), db, other, task)
    with pytest.raises(Conflict, match="exec -it shop_old"):
        await run(store, "postgres")


async def test_only_services_of_the_stack_are_run_and_users_cannot_forge_a_run():
    store = await stored(node("a"), service(volume=""), build.service("alone"))
    job = await run(store, name="shop_db")
    assert job.spec.labels[RUN_OF] == "shop_db"
    for name in ("alone", job.spec.name):
        with pytest.raises(NotFound):
            await run(store, name=name)
    with pytest.raises(Invalid, match="only for the jobs of"):
        validate.service(job.spec)


async def test_the_templates_of_a_run_name_its_service():
    driver = {"Name": "local", "Options": {"device": ":/nfs/{{.Service.Name}}"}}
    mount = {"Type": "volume", "Source": "data", "Target": "/{{ .Service.Name }}"}
    mount = msgspec.convert(mount | {"VolumeOptions": {"DriverConfig": driver}}, Mount)
    env = ('A=.Service.Name {{join "-" .Service.ID ".Service.Name" .Node.ID}}',)
    spec = ContainerSpec(image="db:1", mounts=(mount,), env=env)
    db = build.service("shop_db", labels={STACK: "shop"}, container_spec=spec)
    job = await run(await stored(node("a"), db), "ls", env=("B={{.Service.Name}}",))
    made = job.spec.task_template.container_spec
    [mount], names = (
        made.mounts,
        build_template_context(build.task(job, node="a"), node("a").description),
    )
    texts = (*made.env, mount.target, mount.volume_options.driver_config.options["device"])
    assert [expand(text, names) for text in texts] == [
        f"A=.Service.Name {db.id}-.Service.Name-a",
        "B={{.Service.Name}}",
        "/shop_db",
        ":/nfs/shop_db",
    ]


async def test_for_a_run_a_name_means_the_service_of_its_own_stack():
    web, wish = service("web", ""), NetworkAttachmentConfig(target="net", aliases=("web",))
    spec = replace(web.spec, task_template=replace(web.spec.task_template, networks=(wish,)))
    made = one_off_jobs.build_job_spec(
        (await stored(node("a"))).view(), replace(web, spec=spec), RunConfig(), "id"
    )
    (job,) = service_entries(replace(web, id="id", spec=made), str)
    own = OverlayEndpoint(
        task_id="t", network_id="net", node_id="a", address="10.0.1.9", mac="", service_id="id"
    )
    databases = (
        ServiceEntry(service_id=name, name=name, vips={"net": vip}, aliases={"net": ("db",)})
        for name, vip in (("shop_db", "10.0.1.2"), ("staging_db", "10.0.1.3"))
    )
    table = EndpointTable()
    table.apply(NetworkChange(puts=(job.item, own, *databases)))
    assert lookup(table, [NetworkScope("net", "net", own.address)], "db").addresses == ["10.0.1.2"]


async def test_a_service_is_not_scaled_up_beside_a_run_of_its_server():
    db = service(replicas=0)
    store = await stored(node("a", "data"), db, home(db, "a"))

    async def scale(count):
        await store.update(
            lambda tx: store_service_update(tx, db, service(replicas=count).spec, tx.now)
        )

    await run(store, "ls")
    server = await run(store)
    await scale(0)
    with pytest.raises(Conflict, match=f"shoal service rm {server.spec.name}"):
        await scale(1)
    await store.update(lambda tx: tx.put(build.task(server, state=TaskState.COMPLETE)))
    await scale(1)
