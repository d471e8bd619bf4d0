"""Tests the list of disk use while containers and volumes are created and removed."""

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from common.errors import NotFound
from node.api.server.route import CLIENT_API_VERSION
from node.api.system.disk_usage import DiskUsageRoutes


async def test_disk_usage_leaves_out_objects_that_are_removed_meanwhile(tmp_path: Path) -> None:
    """`docker system df` must not fail while `docker run --rm` runs in a loop."""

    async def size(name: str) -> int:
        if name == "gone":
            raise NotFound(f"No such container: {name}")
        return 5

    engine = SimpleNamespace(
        list=lambda all: [SimpleNamespace(id=one, image_id="i") for one in ("gone", "here")],
        summary=lambda container: {"Id": container.id, "State": "exited", "Names": ["/n"]},
        files=SimpleNamespace(writable_layer_size=size),
        volumes=SimpleNamespace(
            list=lambda: [{"Name": one} for one in ("gone", "here")],
            container_ids=lambda name: [],
            is_protected=lambda name: False,
            size=size,
        ),
    )
    images = SimpleNamespace(get=lambda _: SimpleNamespace(size=10))
    config = SimpleNamespace(state_dir=tmp_path)
    routes = DiskUsageRoutes(
        cast(Any, SimpleNamespace(engine=engine, images=images, config=config))
    )
    request = make_mocked_request("GET", "/system/df?type=container&type=volume")
    request[CLIENT_API_VERSION] = (1, 44)
    answer = await routes.usage(request)
    assert isinstance(answer, web.Response)
    found = json.loads(answer.text or "")
    assert [(row["Id"], row["SizeRw"]) for row in found["Containers"]] == [("here", 5)]
    assert [row["Name"] for row in found["Volumes"]] == ["here"]
    assert not {"LogUsage", "Largest"} & set(found), "older versions of the API are as in Docker"
