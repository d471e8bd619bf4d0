"""Tests which errors of a mirror lead to a request to the registry itself."""

from types import SimpleNamespace
from typing import Any, cast

import pytest

from common.docker.image_reference import parse
from common.errors import NotFound, Unavailable
from worker.images.registry.repository import Repository
from worker.images.store.content_store import DiskFull


async def test_a_full_disk_is_reported_even_if_the_registry_cannot_be_reached() -> None:
    """Nodes without access to the internet pull from a mirror."""
    mirror, registry = (cast(Any, SimpleNamespace(host=name)) for name in ("mirror", "registry"))
    problem: Exception = NotFound("not in the mirror")

    async def ask(source: Any) -> str:
        raise problem if source is mirror else Unavailable("cannot reach registry")

    repository = Repository(parse("web"), [mirror, registry])
    with pytest.raises(Unavailable, match="cannot reach registry"):
        await repository._from_any(ask)
    problem = DiskFull("no space left")
    with pytest.raises(DiskFull):
        await repository._from_any(ask)
