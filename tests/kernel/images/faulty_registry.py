"""A registry whose answers a test can replace, and an image store that pulls from it."""

from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from common.config import DaemonConfig
from tests.support.registry import TestImage, layer
from worker.images.image_service import ImageService
from worker.images.store import manifest as manifests

Handler = Callable[[web.Request], Awaitable[web.StreamResponse | None]]


class FaultyRegistry:
    """A registry that serves one image correctly. With `before`, a test can send other answers."""

    def __init__(self, image: TestImage) -> None:
        self.image = image
        self.before: Handler | None = None
        self.seen: list[web.Request] = []
        self.host = ""

    async def answer(self, request: web.Request) -> web.StreamResponse:
        self.seen.append(request)
        if self.before is not None and (answer := await self.before(request)) is not None:
            return answer
        if "/manifests/" in request.path:
            return web.Response(body=self.image.manifest)
        data = self.image.blobs[request.path.rpartition("/")[2]]
        given = request.headers.get("Range")
        if given is None:
            return web.Response(body=data)
        start = int(given.removeprefix("bytes=").rstrip("-"))
        place = f"bytes {start}-{len(data) - 1}/{len(data)}"
        return web.Response(status=206, body=data[start:], headers={"Content-Range": place})

    def blob_requests(self) -> list[web.Request]:
        return [request for request in self.seen if request.path.endswith(self.image.layers[0])]


@pytest.fixture
async def faulty() -> AsyncIterator[FaultyRegistry]:
    architecture = manifests.parse_platform().architecture
    made = FaultyRegistry(
        TestImage(layer({"f": bytes(range(256)) * 4000}), architecture=architecture)
    )
    app = web.Application()
    app.router.add_route("*", "/{path:.*}", made.answer)
    runner = web.AppRunner(app, handler_cancellation=True, shutdown_timeout=0.1)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    made.host = f"127.0.0.1:{runner.addresses[0][1]}"
    yield made
    await runner.cleanup()


@pytest.fixture
async def images(tmp_path: Path) -> AsyncIterator[ImageService]:
    made = ImageService(DaemonConfig(state_dir=tmp_path))
    await made.open()
    yield made
    await made.close()


def answer_path(part: str, answer: Callable[[web.Request], Any]) -> Handler:
    async def handler(request: web.Request) -> web.StreamResponse | None:
        if part not in request.path:
            return None
        made: web.StreamResponse | None = answer(request)
        return made

    return handler
