"""Tests stacks, which are deployed, changed and removed in one step.

Stacks of Docker's client may exist at the same time.
"""

from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest
from aiohttp import web as web_api
from aiohttp.test_utils import make_mocked_request
from msgspec.structs import replace

from common.config import DaemonConfig
from common.errors import Conflict, Invalid, NotFound, NotSupported
from common.model import extension_labels
from common.model.image import RegistryAuth
from common.model.mounts import Mount
from common.model.network import Network
from common.model.secret import ConfigSpec, Secret, SecretSpec
from common.model.service import (
    GlobalService,
    ReplicatedJob,
    Service,
    ServiceMode,
    ServiceSpec,
    UpdateConfig,
)
from common.model.stack import StackSpec
from common.model.task import ContainerSpec, PortConfig, TaskState
from common.model.volume import VolumeSecret
from manager.backups.jobs.job_specs import backup_job_spec
from manager.volume_rules.consumers import are_duplicate_services
from node.api.cluster.stacks import StackRoutes
from tests.support import build
from tests.unit.manager.api.conftest import World
from tests.unit.manager.api.stack_specs import KEY, NET, shop, web


async def deployed(world: World, spec: StackSpec) -> list[str]:
    parts = await world.api.stacks.deploy(spec)
    return [f"{part.action} {part.name}" for part in parts if part.action != "keep"]


async def test_a_deployment_returns_the_warnings_of_its_services(world: World) -> None:
    """The deployment of a stack returns the same warnings as `service create`."""
    await world.put(build.node("n1"))
    port = PortConfig(target_port=80, published_port=80, publish_mode="host")
    first = UpdateConfig(order="start-first")
    crowded = build.service("s_web", ports=[port], update=first).spec
    images = Mock(get=Mock(side_effect=NotFound("no such image")))
    routes = StackRoutes(SimpleNamespace(config=DaemonConfig(), manager=world, images=images))  # type: ignore[arg-type]
    for services, count in (((crowded,), 1), ((), 0)):
        request = make_mocked_request(
            "POST",
            "/shoal/stacks/s",
            headers={"Content-Type": "application/json"},
            match_info={"name": "s"},
        )
        request._read_bytes = msgspec.json.encode(StackSpec(name="s", services=services))
        answer = await routes.deploy(request)
        assert isinstance(answer, web_api.Response)
        assert isinstance(answer.body, bytes)
        assert len(msgspec.json.decode(answer.body)["Warnings"] or ()) == count


async def test_a_stack_can_be_deployed_changed_and_removed(world: World) -> None:
    first = await deployed(world, shop(web(), web("s_old")))
    assert first == ["create s_net", "create s_key", "create s_web", "create s_old"]
    assert await deployed(world, shop(web(), web("s_old"))) == []
    found = world.api.services.get("s_web")
    container = found.spec.task_template.container_spec
    assert container is not None
    assert container.secrets[0].secret_id == world.api.secrets.get("s_key").id
    assert found.spec.labels == container.labels == {extension_labels.STACK: "s"}
    (part,) = [
        part
        for part in await world.api.stacks.deploy(shop(web(image="web:2")))
        if part.name == "s_web"
    ]
    assert (part.action, part.changed) == ("update", ("Image: web:1 → web:2",))
    assert [each.spec.name for each in world.api.services.list({})] == ["s_web"]
    (summary,) = world.api.stacks.list({})
    assert (summary.services, summary.networks, summary.secrets) == (1, 1, 1)
    assert summary.source == "file"
    removed = await world.api.stacks.remove("s")
    assert [part.name for part in removed] == ["s_web", "s_net", "s_key"]
    assert world.api.stacks.list({}) == []
    with pytest.raises(NotFound, match="stack s not found"):
        await world.api.stacks.remove("s")


async def test_services_missing_in_the_file_stay_without_prune(world: World) -> None:
    await deployed(world, shop(web(), web("s_old")))
    await world.api.stacks.deploy(shop(web()), prune=False)
    assert world.api.services.get("s_old").spec.name == "s_old"
    assert await deployed(world, shop(web())) == ["remove s_old"]


async def test_a_deployment_with_new_data_creates_a_version_of_the_secret(world: World) -> None:
    """The service's previous spec is that before the deployment."""
    await deployed(world, shop(web()))
    before = world.api.services.get("s_web")
    changed = shop(web(image="web:2"), secrets=(replace(KEY, data=b"two"),))
    assert await deployed(world, changed) == ["update s_key", "update s_web"]
    after = world.api.services.get("s_web")
    assert after.previous_spec == before.spec
    assert world.api.secrets.get("s_key").data_version == 2
    assert [one.data_version for one in world.api.secrets.versions("s_key")] == [2, 1]


async def test_an_invalid_stack_changes_nothing(world: World) -> None:
    await deployed(world, shop(web()))
    version = world.store.version
    wrong = [
        (shop(web(image="web:2"), web("s_bad", image="")), Invalid, "service s_bad: image"),
        (shop(web(image="web:2"), networks=()), Conflict, "cannot leave the stack"),
        (shop(web(image="web:2"), networks=(replace(NET, internal=True),)), Conflict, "internal"),
        (shop(web(), web()), Invalid, "s_web is given twice"),
        (
            shop(replace(web(), mode=ServiceMode(global_=GlobalService()))),
            NotSupported,
            "mode",
        ),
        (replace(shop(), name="-"), Invalid, "stack name"),
    ]
    for spec, error, says in wrong:
        with pytest.raises(error, match=says):
            await world.api.stacks.deploy(spec)
    assert world.store.version == version


async def test_a_stack_does_not_change_services_outside_of_it(world: World) -> None:
    await world.api.services.create(build.service("s_web").spec)
    with pytest.raises(Conflict, match="service s_web exists and does not belong to stack s"):
        await world.api.stacks.deploy(shop(web()))
    await world.api.services.remove("s_web")
    await deployed(world, shop(web()))
    await world.api.services.create(build.service("other", networks=("s_net",)).spec)
    with pytest.raises(Conflict, match="s_net is in use by service other"):
        await world.api.stacks.remove("s")
    assert world.api.services.get("s_web")


async def test_a_stack_whose_secret_a_volume_uses_cannot_be_removed(world: World) -> None:
    """The volume's plugin needs the secret."""
    spec = replace(shop(web()), secrets=(SecretSpec(name="s_key", data=b"x"),))
    await deployed(world, spec)
    volume = build.volume()
    wish = VolumeSecret(key="password", secret="s_key")
    await world.put(replace(volume, spec=replace(volume.spec, secrets=(wish,))))
    with pytest.raises(Conflict, match="s_key is in use by volume data, so"):
        await world.api.stacks.remove("s")
    assert world.api.secrets.get("s_key")


async def test_services_of_a_stack_can_exchange_ports_and_dependencies(world: World) -> None:
    after = {extension_labels.DEPENDS_ON: "b"}
    await deployed(world, shop(web("s_a", port=80, **after), web("s_b", port=81)))
    after = {extension_labels.DEPENDS_ON: "a"}
    await deployed(world, shop(web("s_a", port=81), web("s_b", port=80, **after)))
    both = {extension_labels.DEPENDS_ON: "b"}
    with pytest.raises(Invalid, match="cycle"):
        await deployed(world, shop(web("s_a", **both), web("s_b", **after)))
    with pytest.raises(Conflict, match="'80' is already in use"):
        await deployed(world, shop(web("s_a", port=80), web("s_b", port=80)))


async def test_stacks_of_dockers_client_are_listed_and_can_be_updated(world: World) -> None:
    mark = {extension_labels.STACK: "s"}
    await world.api.networks.create(replace(NET, labels=mark))
    await world.api.configs.create(ConfigSpec(name="s_old", data=b"x", labels=mark))
    (found,) = world.api.stacks.list({})
    assert (found.name, found.networks, found.configs, found.source) == ("s", 1, 1, "")
    assert await deployed(world, shop(web())) == ["create s_key", "create s_web", "remove s_old"]


async def test_a_deployment_keeps_the_counter_of_forced_updates(world: World) -> None:
    await deployed(world, shop(web()))
    old = world.api.services.get("s_web")
    forced = replace(old.spec, task_template=replace(old.spec.task_template, force_update=3))
    await world.api.services.update(old.id, old.version.index, forced)
    assert await deployed(world, shop(web())) == []


async def test_removing_a_stack_removes_services_networks_and_secrets(world: World) -> None:
    await deployed(world, shop(web()))
    await world.api.stacks.remove("s")
    view = world.store.view()
    assert all(each.pending_delete for each in (*view.find(Service), *view.find(Network)))
    assert view.find(Secret) == []


@pytest.mark.parametrize("whole_stack", [True, False])
async def test_the_backup_jobs_of_a_service_are_removed_with_it(
    world: World, *, whole_stack: bool
) -> None:
    """They use the network and the secret of the stack, but do not belong to it."""
    await deployed(world, shop(web()))
    [service] = world.store.view().find(Service)
    for name in ("s_web-backup", "s_web-restore"):
        spec = replace(service.spec, name=name, labels={extension_labels.BACKUP_OF: "s_web"})
        await world.put(Service(id=name, spec=spec))
    if not whole_stack:  # as the docker command does it
        await world.api.services.remove("s_web")
        await world.api.networks.remove("s_net")
    await world.api.stacks.remove("s")
    assert world.api.services.list({}) == []


async def test_a_secret_stays_while_a_task_of_the_removed_stack_runs(world: World) -> None:
    """A node may have to start the old task again before it learns that the task should stop."""
    await deployed(world, shop(web()))
    service = world.api.services.get("s_web")
    await world.put(build.task(service, state=TaskState.RUNNING))
    await world.api.stacks.remove("s")
    (key,) = world.store.view().find(Secret)
    assert key.needed_by == (service.id,)
    assert world.api.secrets.list({}) == []


async def test_registry_credentials_are_stored_with_the_service(world: World) -> None:
    auth = RegistryAuth(username="me", password="sesame")
    await deployed(world, shop(web(), credentials={"s_web": auth}))
    await deployed(world, shop(web(image="web:2")))
    (found,) = world.api.services.get("s_web").credentials
    assert found.auth == auth
    assert "sesame" not in str(world.api.stacks.list({}))
    with pytest.raises(Invalid, match="s_db, which is not a service of the stack"):
        await deployed(world, shop(web(), credentials={"s_db": auth}))


async def test_a_secret_without_data_keeps_the_deployed_data_only_if_asked(world: World) -> None:
    empty = (replace(KEY, data=b""),)
    with pytest.raises(NotFound, match="has no data to keep"):
        await deployed(world, shop(secrets=empty, kept_secrets=(KEY.name,)))
    await deployed(world, shop())
    parts = await world.api.stacks.deploy(shop(secrets=empty, kept_secrets=(KEY.name,)))
    assert {part.action for part in parts} == {"keep"}
    with pytest.raises(Invalid, match="0 bytes"):
        await deployed(world, shop(secrets=empty))
    with pytest.raises(Invalid, match="without Data"):
        await deployed(world, shop(kept_secrets=(KEY.name,)))


@pytest.mark.parametrize("keeps_backups", [True, False])
async def test_a_backup_job_does_not_keep_what_its_template_has_given_up(
    world: World, *, keeps_backups: bool
) -> None:
    mounts = (Mount(type="volume", source="s_data", target="/data"),)
    labels = {extension_labels.BACKUP: "0 3 * * *", extension_labels.BACKUP_BY: "restic"}
    container = ContainerSpec(image="db:1", mounts=mounts)
    db = build.service("s_db", container_spec=container, labels=labels).spec
    restic = replace(web("s_restic"), mode=ServiceMode(replicated_job=ReplicatedJob()))
    await deployed(world, shop(db, restic))
    stored = world.api.services.get
    job = backup_job_spec(stored("s_db"), stored("s_restic").spec, ["n1"])
    await world.put(Service(id="job", spec=job))
    with pytest.raises(Conflict, match="in use by service s_db-backup"):  # the job would stay
        await deployed(world, shop(db, networks=(), secrets=()))
    plain = replace(restic, task_template=build.task_spec())
    services = (db, plain) if keeps_backups else (replace(db, labels={}),)
    changes = await deployed(world, shop(*services, networks=(), secrets=()))
    assert changes[-2:] == ["remove s_net", "remove s_key"]


def in_role(name: str, mode: str, image: str = "app:1", target: str = "/data") -> ServiceSpec:
    mounts = (Mount(type="volume", source="s_data", target=target),)
    container = ContainerSpec(image=image, env=(f"MODE={mode}",), mounts=mounts)
    return build.service(name, container_spec=container).spec


@pytest.mark.parametrize(
    ("files", "one_waits"),
    [
        ([[in_role("s_a", "api"), in_role("s_b", "worker")]], False),
        ([[in_role("s_a", "api"), in_role("s_b", "worker")], [in_role("s_a", "api")]], False),
        ([[in_role("s_a", "api"), in_role("s_b", "api")]], True),
        ([[in_role("s_a", "api")], [in_role("s_b", "renamed")]], True),
        ([[in_role(name, name, "redis") for name in ("s_a", "s_b")]], True),
        ([[in_role(name, name, "own", "/var/lib/mysql") for name in ("s_a", "s_b")]], True),
    ],
)
async def test_roles_of_one_image_in_one_file_share_a_volume(world, files, one_waits):
    for services in files:
        await world.api.stacks.deploy(StackSpec(name="s", services=tuple(services)), prune=False)
    assert are_duplicate_services("s_data", *world.store.view().find(Service)) is one_waits
