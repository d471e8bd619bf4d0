"""Tests the logins that come with the request for a build."""

import itertools

from common.docker.image_reference import parse
from common.model.image import RegistryAuth
from worker.builder.build_request import StaticAuthSession


async def test_the_tokens_of_a_login_by_browser_are_not_taken_for_the_password() -> None:
    hub = "https://index.docker.io/v1/"
    keys = (hub, f"{hub}access-token", f"{hub}refresh-token", "https://old.test/v1/")
    for order in itertools.permutations(keys):
        client = StaticAuthSession({key: RegistryAuth(password=key) for key in order})
        assert await client.credentials(parse("busybox")) == RegistryAuth(password=hub)
        assert await client.credentials(parse("old.test/a")) == RegistryAuth(password=keys[3])
        assert await client.credentials(parse("other.test/a")) is None
