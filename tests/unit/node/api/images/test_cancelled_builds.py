"""Tests the request with which clients cancel a build."""

import asyncio
from typing import Any, cast

import pytest
from aiohttp.test_utils import make_mocked_request

from common.errors import Invalid
from node.api.images.buildkit import BuildKitRoutes


async def test_a_request_without_an_id_cancels_no_build() -> None:
    """Clients may start a build without an id. Nobody can then cancel it by its id."""
    kit = BuildKitRoutes(cast(Any, None))
    async with asyncio.TaskGroup() as group:
        kit._making[""] = group.create_task(asyncio.sleep(0.01, "image"))
        with pytest.raises(Invalid, match="id is missing"):
            await kit.cancel(make_mocked_request("POST", "/build/cancel"))
    assert kit._making[""].result() == "image"
