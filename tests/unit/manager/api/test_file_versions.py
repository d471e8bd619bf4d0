"""Tests versions of secrets and configs: new data under the same name."""

import datetime as dt

import pytest
from msgspec.structs import replace

from common.errors import Invalid
from common.model.secret import ConfigSpec, Secret, SecretSpec
from common.model.service import ReplicatedJob, ServiceMode, UpdateStatus
from common.model.stack import Stack, StackSpec
from common.model.task import TaskState
from manager.control.chunked_iteration import exhaust_iterator
from manager.deployments.garbage_collector import PAUSE, PERIOD, GarbageCollector
from tests.support import build
from tests.unit.manager.api.conftest import World
from tests.unit.manager.api.secret_specs import KEY, using

NOW = dt.datetime(2026, 1, 1, tzinfo=dt.UTC)


def secret_of(world: World, service: str) -> str:
    container = world.api.services.get(service).spec.task_template.container_spec
    assert container is not None
    return container.secrets[0].secret_id


async def collect(world: World, loop: GarbageCollector, at: dt.datetime) -> None:
    await world.store.update(lambda tx: loop.reconcile(tx, at))


async def test_services_use_the_new_version_of_a_renewed_secret(world: World) -> None:
    """The old data never changes. Docker's clients see one secret, with a new id."""
    old = await world.api.secrets.create(KEY)
    await world.api.services.create(using(old.id))
    web = world.api.services.get("web")
    renewed = await world.api.secrets.rotate("key", SecretSpec(data=b"opal"))
    new = world.api.secrets.get("key")
    assert (renewed.id, renewed.data_version, renewed.services) == (new.id, 2, (web.id,))
    assert new.id != old.id
    assert world.api.secrets.list({}) == [new]
    assert world.api.secrets.get(old.id).spec.data == b"sesame"
    assert secret_of(world, "web") == new.id
    after = world.api.services.get("web")
    assert after.previous_spec == web.spec
    assert after.revision is not None
    assert after.revision.cause == "secret key, version 2"
    assert [(one.data_version, one.services) for one in world.api.secrets.versions("key")] == [
        (2, ("web",)),
        (1, ()),
    ]


async def test_renewing_a_secret_during_a_failed_update_keeps_the_working_spec(
    world: World,
) -> None:
    """A rollback never returns to a spec whose update was paused."""
    old = await world.api.secrets.create(KEY)
    web = await world.api.services.create(using(old.id))
    worked = replace(web.spec, labels={"works": "yes"})
    paused = replace(web, previous_spec=worked, update_status=UpdateStatus(state="paused"))
    await world.put(paused)
    await world.api.secrets.rotate("key", SecretSpec(data=b"opal"))
    rotated = world.api.services.get("web")
    assert rotated.spec.task_template != web.spec.task_template
    assert rotated.previous_spec == replace(worked, task_template=rotated.spec.task_template)


async def test_renewing_a_config_with_the_same_data_creates_no_version(world: World) -> None:
    old = await world.api.configs.create(ConfigSpec(name="site", data=b"a", labels={"a": "b"}))
    same = await world.api.configs.rotate("site", ConfigSpec(data=b"a"))
    assert (same.id, same.data_version) == (old.id, 1)
    assert world.api.configs.get("site") == old
    with pytest.raises(Invalid, match="0 bytes"):
        await world.api.configs.rotate("site", ConfigSpec())


async def test_an_unused_old_version_is_deleted_at_once(world: World) -> None:
    old = await world.api.secrets.create(KEY)
    await world.api.secrets.rotate("key", SecretSpec(data=b"opal"))
    assert world.store.view().get(Secret, old.id) is None


async def test_a_rollback_returns_to_the_earlier_version_of_a_secret(world: World) -> None:
    """A service that never had the secret gets the new version."""
    old = await world.api.secrets.create(KEY)
    await world.api.services.create(using(old.id))
    await world.api.secrets.rotate("key", SecretSpec(data=b"opal"))
    web = world.api.services.get("web")
    await world.api.services.update(web.id, web.version.index, web.spec, rollback="previous")
    assert secret_of(world, "web") == old.id
    back = world.api.services.get("web")
    again = replace(using(old.id, "web:2"))
    await world.api.services.update(back.id, back.version.index, again)
    assert secret_of(world, "web") == old.id
    await world.api.services.create(replace(using(old.id), name="late"))
    assert secret_of(world, "late") == world.api.secrets.get("key").id
    with pytest.raises(Invalid, match="is an old version"):
        await world.api.secrets.rotate(old.id, SecretSpec(data=b"x"))


async def test_an_early_revision_gets_the_present_version_of_a_secret(world: World) -> None:
    """The old version still exists, but only for the other service that uses it."""
    old = await world.api.secrets.create(KEY)
    await world.api.services.create(using(old.id))
    await world.api.services.create(replace(using(old.id), name="other"))
    for image in ("web:2", "web:3"):
        web = world.api.services.get("web")
        plain = build.service(image=image).spec
        await world.api.services.update(web.id, web.version.index, plain)
    await world.api.secrets.rotate("key", SecretSpec(data=b"opal"))
    web = world.api.services.get("web")
    await world.api.services.update(web.id, web.version.index, web.spec, rollback_to=1)
    assert secret_of(world, "web") == world.api.secrets.get("key").id
    assert world.api.secrets.get(old.id).needed_by == (world.api.services.get("other").id,)


async def test_a_job_does_not_run_again_for_a_renewed_secret(world: World) -> None:
    old = await world.api.secrets.create(KEY)
    job = replace(using(old.id), mode=ServiceMode(replicated_job=ReplicatedJob()))
    await world.api.services.create(job)
    before = world.api.services.get("web").job_status
    await world.api.secrets.rotate("key", SecretSpec(data=b"opal"))
    assert secret_of(world, "web") == world.api.secrets.get("key").id
    assert world.api.services.get("web").job_status == before


async def test_old_versions_of_a_secret_stay_while_a_task_may_need_them(world: World) -> None:
    old = await world.api.secrets.create(KEY)
    await world.api.services.create(using(old.id))
    web = world.api.services.get("web")
    task = build.task(web, state=TaskState.RUNNING)
    await world.put(task)
    for data in (b"two", b"three"):  # afterwards, the previous spec has version 2
        await world.api.secrets.rotate("key", SecretSpec(data=data))
    loop = GarbageCollector()
    exhaust_iterator(loop.load_state(world.store.view()))
    await collect(world, loop, NOW)
    assert loop.wake_at == NOW + PAUSE
    await collect(world, loop, NOW + PAUSE)
    assert [one.data_version for one in world.api.secrets.versions("key")] == [3, 2, 1]
    assert loop.wake_at == NOW + PAUSE + PERIOD
    await world.put(replace(task, status=replace(task.status, state=TaskState.SHUTDOWN)))
    await collect(world, loop, NOW + PAUSE + PERIOD)
    assert [one.data_version for one in world.api.secrets.versions("key")] == [3, 2]
    await world.api.services.remove("web")
    await collect(world, loop, NOW + PAUSE + 2 * PERIOD)
    assert [one.data_version for one in world.api.secrets.versions("key")] == [3]
    assert not loop.is_dirty
    assert loop.wake_at is None


async def test_the_record_of_a_stack_is_deleted_after_its_last_service(world: World) -> None:
    """Docker's client removes the parts one after the other."""
    await world.api.stacks.deploy(StackSpec(name="s", services=(build.service("s_web").spec,)))
    loop = GarbageCollector()
    exhaust_iterator(loop.load_state(world.store.view()))
    for at, left in ((NOW, True), (NOW + PAUSE, True)):
        await collect(world, loop, at)
        assert bool(world.store.view().count(Stack)) is left
    with world.store.watch() as watcher:
        await world.api.services.remove("s_web")
        for event in watcher.take_events():
            loop.on_event(event)
    assert loop.is_dirty
    await collect(world, loop, NOW + PAUSE)  # at once, as a new stack of the name may follow
    assert not world.store.view().count(Stack)


@pytest.mark.parametrize("data", [b"opal", b"corrected"])
async def test_a_renewed_secret_reaches_a_service_that_was_rolled_back(
    world: World, data: bytes
) -> None:
    old = await world.api.secrets.create(KEY)
    await world.api.services.create(using(old.id))
    await world.api.secrets.rotate("key", SecretSpec(data=b"opal"))
    web = world.api.services.get("web")
    await world.api.services.update(web.id, web.version.index, web.spec, rollback="previous")
    renewed = await world.api.secrets.rotate("key", SecretSpec(data=data))
    assert (renewed.services, secret_of(world, "web")) == ((web.id,), renewed.id)


@pytest.mark.parametrize("image", ["", "web:2"])
async def test_renewing_a_secret_again_continues_only_its_own_paused_update(
    world: World, image: str
) -> None:
    old = await world.api.secrets.create(KEY)
    await world.api.services.create(using(old.id))
    new = await world.api.secrets.rotate("key", SecretSpec(data=b"opal"))
    web = world.api.services.get("web")
    if image:
        web = await world.api.services.update(web.id, web.version.index, using(new.id, image))
    await world.put(replace(web, update_status=UpdateStatus(state="paused")))
    renewed = await world.api.secrets.rotate("key", SecretSpec(data=b"opal"))
    after = world.api.services.get("web")
    assert bool(renewed.services) == (after.update_status is None) == (not image)
    assert (after.spec, after.previous_spec) == (web.spec, web.previous_spec)


async def test_a_secret_with_new_labels_stays_in_its_stack(world: World) -> None:
    stack = StackSpec(name="shop", secrets=(KEY,))
    await world.api.stacks.deploy(stack)
    await world.api.secrets.rotate("key", SecretSpec(data=b"opal", labels={"year": "2027"}))
    assert [part.action for part in await world.api.stacks.deploy(stack)] == ["update"]
