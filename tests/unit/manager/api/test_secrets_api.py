"""Tests the API operations on secrets and configs, which never return the data of a secret."""

import pytest
from msgspec.structs import replace

from common.errors import Conflict, Invalid, NotFound, ShoalError
from common.model.base import to_builtins
from common.model.secret import SECRET_BYTES_MAX, ConfigSpec, Driver, SecretSpec
from common.model.volume import VolumeSecret
from tests.support import build
from tests.unit.manager.api.conftest import World
from tests.unit.manager.api.secret_specs import KEY, using


async def test_a_secret_is_found_by_name_id_and_beginning_of_the_id(world: World) -> None:
    made = await world.api.secrets.create(KEY)
    for ref in (made.id, "key", made.id[:6]):
        assert world.api.secrets.get(ref) == made
    with pytest.raises(NotFound, match="secret lock not found"):
        world.api.secrets.get("lock")
    await world.api.secrets.create(replace(KEY, name="keyhole", labels={"tier": "web"}))
    names = [found.spec.name for found in world.api.secrets.list({"label": ["tier=web"]})]
    assert names == ["keyhole"]
    assert [found.spec.name for found in world.api.secrets.list({"names": ["key"]})] == ["key"]


async def test_two_secrets_cannot_have_the_same_name(world: World) -> None:
    await world.api.secrets.create(KEY)
    await world.api.configs.create(ConfigSpec(name="key", data=b"x"))
    with pytest.raises(Conflict, match="already exists"):
        await world.api.secrets.create(KEY)


@pytest.mark.parametrize(
    ("bad", "error", "says"),
    [
        (replace(KEY, name="-x"), Invalid, "name '-x' is not valid"),
        (replace(KEY, name="x" * 65), Invalid, "64 at most"),
        (replace(KEY, data=b""), Invalid, "0 bytes"),
        (replace(KEY, data=bytes(SECRET_BYTES_MAX + 1)), Invalid, "512001 bytes"),
        (replace(KEY, driver=Driver(name="vault")), Invalid, "has data and also driver vault"),
        (replace(KEY, data=b"", driver=Driver()), Invalid, "0 bytes"),
        (
            replace(KEY, data=b"", driver=Driver(name="vault", options={"a": "b"})),
            Invalid,
            "Driver.Options of secret key",
        ),
        (replace(KEY, templating=Driver(name="jinja")), Invalid, "'jinja'"),
        (replace(KEY, templating=Driver(name="golang"), data=b"{{.Nope}}"), Invalid, "not shown"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
async def test_an_invalid_secret_is_refused_without_showing_its_data(
    world: World, bad: SecretSpec, error: type[ShoalError], says: str
) -> None:
    with pytest.raises(error) as caught:
        await world.api.secrets.create(bad)
    assert says in str(caught.value)
    assert "sesame" not in str(caught.value)


async def test_a_secret_of_a_driver_has_versions(world: World) -> None:
    kept = SecretSpec(name="key", driver=Driver(name="vault"))
    made = await world.api.secrets.create(kept)
    assert made.spec.driver == Driver(name="vault")
    assert (await world.api.secrets.rotate("key", kept)).data_version == 1
    assert (await world.api.secrets.rotate("key", KEY)).data_version == 2
    assert world.api.secrets.get("key").spec.driver is None
    assert (await world.api.secrets.rotate("key", kept)).data_version == 3


async def test_only_the_labels_of_a_secret_can_be_updated(world: World) -> None:
    made = await world.api.secrets.create(KEY)
    await world.api.secrets.update(
        "key", made.version.index, SecretSpec(name="key", labels={"a": "b"})
    )
    now = world.api.secrets.get("key")
    assert (now.spec.labels, now.spec.data) == ({"a": "b"}, b"sesame")
    with pytest.raises(Conflict, match="out of sequence"):
        await world.api.secrets.update("key", made.version.index, KEY)
    for other in (replace(KEY, data=b"other"), replace(KEY, name="other")):
        with pytest.raises(Invalid, match="only updates to Labels"):
            await world.api.secrets.update("key", now.version.index, other)


async def test_a_secret_that_a_service_uses_cannot_be_removed(world: World) -> None:
    """The error has Docker's words."""
    made = await world.api.secrets.create(KEY)
    await world.api.services.create(using(made.id))
    with pytest.raises(Invalid, match="'key' is in use by the following service: web"):
        await world.api.secrets.remove("key")
    await world.api.services.remove("web")
    await world.api.secrets.remove("key")
    with pytest.raises(Invalid, match="secret key not found"):
        await world.api.services.create(using(made.id))


async def test_a_secret_that_a_volume_uses_cannot_be_removed(world: World) -> None:
    """Without the secret, the plugin could neither unpublish nor delete the volume."""
    await world.api.secrets.create(KEY)
    volume = build.volume()
    spec = replace(volume.spec, secrets=(VolumeSecret(key="password", secret="Key"),))
    await world.put(replace(volume, spec=spec))
    with pytest.raises(Invalid, match="'key' is in use by the following volume: data; remove"):
        await world.api.secrets.remove("key")
    await world.api.volumes.remove("data", force=True)
    await world.api.secrets.remove("key")


async def test_a_rollback_to_a_spec_with_a_removed_secret_is_refused(world: World) -> None:
    made = await world.api.secrets.create(KEY)
    web = await world.api.services.create(using(made.id))
    plain = build.service(image="web:2").spec
    web = await world.api.services.update(web.id, web.version.index, plain)
    await world.api.secrets.remove("key")
    with pytest.raises(Invalid, match="secret key not found"):
        await world.api.services.update(web.id, web.version.index, plain, rollback="previous")


async def test_the_repr_of_a_secret_does_not_contain_its_data(world: World) -> None:
    """The tests in tests/compat check the API's answers."""
    made = await world.api.secrets.create(KEY)
    assert "sesame" not in repr(made)
    assert to_builtins(made)["Spec"]["Data"] == "c2VzYW1l"  # the HTTP API leaves out this field
