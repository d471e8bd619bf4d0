"""`shoal access add --env-from`: what the leader stores, and what an older manager makes of it."""

import msgspec
import pytest
from msgspec.structs import replace

from common.errors import Conflict, Invalid
from common.model.access_control import AccessCreate, AccessRole
from common.model.base import to_builtins
from common.model.cluster import Cluster

ASKED = AccessCreate(name="pr", role=AccessRole.DEPLOY, stacks=("pr-*",), env_from=("shop",))


async def test_it_waits_for_the_upgrade_and_is_no_stack_of_the_role(api):
    def work_as(release):
        return api.store.update(
            lambda tx: [tx.put(replace(one, release=release)) for one in tx.find(Cluster)]
        )

    accesses = api.daemon.manager.api.accesses
    await work_as("0.6.0")
    with pytest.raises(Conflict, match=r"--env-from need release 0\.7\.0"):
        await accesses.add(ASKED)
    await work_as("0.7.0")
    access, _, _ = await accesses.add(ASKED)
    known = to_builtins(access)
    assert known.pop("EnvFrom") == ("shop",)
    assert b"shop" not in msgspec.json.encode(known)


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"role": AccessRole.VIEW}, "for the role deploy, not view"),
        ({"env_from": ("s*",)}, "a pattern has"),
        ({"env_from": ("",)}, "stack"),
    ],
)
async def test_a_mistake_adds_no_certificate(api, changes, text):
    accesses = api.daemon.manager.api.accesses
    with pytest.raises(Invalid, match=text):
        await accesses.add(replace(ASKED, **changes))
    assert not accesses.list()
