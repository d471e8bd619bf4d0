"""`shoal access add --env-from`: what the leader stores, and what an older manager makes of it."""

import msgspec
import pytest
from msgspec.structs import replace

from common.errors import Invalid
from common.model.access_control import AccessCreate, AccessRole
from common.model.base import to_builtins

ASKED = AccessCreate(name="pr", role=AccessRole.DEPLOY, stacks=("pr-*",), env_from=("shop",))


async def test_it_is_no_stack_of_the_role(api):
    accesses = api.daemon.manager.api.accesses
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
