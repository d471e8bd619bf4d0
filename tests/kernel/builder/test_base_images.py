"""Builds on images that a registry has for several platforms."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import pytest
from aiohttp import web
from msgspec.structs import replace

from common.clock import SystemClock
from common.errors import Invalid
from node.buildkit.frontend_attrs import parse_build_request
from tests.kernel.builder.file_server import address
from tests.kernel.images.faulty_registry import FaultyRegistry, faulty, images
from tests.support.registry import TestImage, digest, index, layer
from worker.agent.task_images import TaskImages
from worker.background_tasks import BackgroundTasks
from worker.builder.build import Builder
from worker.builder.build_request import BuildRequest
from worker.builder.stage_builder import StageBuilder
from worker.images.image_service import ImageService
from worker.images.store.manifest import parse_platform

__all__ = ["address", "faulty", "images"]

pytestmark = pytest.mark.root
OWN, OTHER = parse_platform().architecture, "s390x"
BOTH = f"linux/{OWN},linux/{OTHER}"
BASES = {name: TestImage(layer({"f": name.encode()}), architecture=name) for name in (OWN, OTHER)}
INDEX = index(*((image, name) for name, image in BASES.items()))


class Node:
    def __init__(self, images: ImageService, builder: Builder, base: str) -> None:
        self.images, self._builder, self.base = images, builder, base
        self.ids: list[str] = []

    async def build(self, request: BuildRequest) -> str:
        async def report(item: dict[str, Any]) -> None:
            self.ids += [item["aux"]["ID"]] if "aux" in item else []

        return await self._builder.build(request, None, report)


@pytest.fixture
async def node(faulty: FaultyRegistry, images: ImageService, tmp_path: Path) -> AsyncIterator[Node]:
    served = {"1": INDEX, digest(INDEX): INDEX}
    for image in BASES.values():
        served |= {digest(image.manifest): image.manifest, **image.blobs}

    async def answer(request: web.Request) -> web.Response:
        body = served.get(request.path.rpartition("/")[2])
        return web.Response(status=200 if body else 404, body=body)

    faulty.before, background = answer, BackgroundTasks()
    builder = Builder(cast(Any, None), images, SystemClock(), background, tmp_path, tmp_path)
    yield Node(images, builder, f"{faulty.host}/base:1")
    await background.wait()


@pytest.mark.parametrize("as_cache", [False, True])
async def test_a_build_for_another_platform_does_not_change_what_this_node_runs(
    node: Node, as_cache: bool
) -> None:
    text = f"FROM {node.base}\nENV A=1"
    if as_cache:
        request = BuildRequest(
            text="FROM scratch\nENV A=1", platform=OTHER, cache_from=(node.base,)
        )
    else:
        request = BuildRequest(text=text, platform=BOTH)
    await node.build(request)
    for name in (f"{node.base}@{digest(INDEX)}", node.base):
        await TaskImages(node.images).ensure_pulled(name, None, lambda: asyncio.sleep(0))
        assert node.images.get(name).architecture == OWN
    assert node.images.get(await node.build(BuildRequest(text=text))).architecture == OWN


@pytest.mark.parametrize("platforms", [OTHER, BOTH])
async def test_the_last_id_that_a_build_reports_is_its_result(node: Node, platforms: str) -> None:
    text = f"FROM --platform=$BUILDPLATFORM {node.base}\nARG TARGETARCH\nENV A=$TARGETARCH"
    assert await node.build(BuildRequest(text=text, platform=platforms)) == node.ids[-1]


@pytest.mark.parametrize(("given", "used"), [("", ":latest"), (":latest", ""), (":V1", ":V1")])
async def test_a_named_context_replaces_each_spelling_of_its_name(
    node: Node, faulty: FaultyRegistry, given: str, used: str
) -> None:
    name = f"{faulty.host}/replaced"
    request = parse_build_request({f"context:{name}{given}": f"docker-image://{node.base}"})
    built = await node.build(replace(request, text=f"FROM {name}{used}"))
    assert node.images.get_record(built).layers == node.images.get_record(node.base).layers


async def test_variables_are_expanded_in_the_checksum_of_add(
    node: Node, tmp_path: Path, address: str
) -> None:
    (tmp_path / "file").write_bytes(b"1")
    text = f"FROM {node.base}\nARG SUM\nADD --checksum=$SUM {address}/file /file"
    request = BuildRequest(text=text, ask=Mock())
    await node.build(replace(request, arguments={"SUM": digest(b"1")}))
    with pytest.raises(Invalid, match="digest mismatch"):
        await node.build(replace(request, arguments={"SUM": digest(b"2")}))


async def test_copy_takes_an_image_for_the_target_platform(node: Node) -> None:
    text = f"FROM --platform=$BUILDPLATFORM {node.base}\nCOPY --from={node.base} /f /copy"
    built = await node.build(BuildRequest(text=text, platform=OTHER))
    assert (node.images.lower_dirs(built)[0] / "copy").read_text() == OTHER


async def test_commands_that_are_split_differently_share_no_cached_result(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(StageBuilder, "_execute", execute := AsyncMock(return_value=[]))
    for words in '"a b"', '"a", "b"', '"a b"':
        await node.build(BuildRequest(text=f'FROM {node.base}\nRUN ["mkdir", {words}]'))
    assert execute.await_count == 2


@pytest.mark.parametrize(
    "first",
    [
        "RUN compile {}",
        "RUN --mount=from=source,target=/src --mount=type=cache,target=/out compile",
        "ENV A={}\nRUN compile\nENV A=",
    ],
)
async def test_commands_run_again_after_a_changed_command_that_leaves_no_layer(
    node: Node, monkeypatch: pytest.MonkeyPatch, first: str
) -> None:
    monkeypatch.setattr(StageBuilder, "_execute", execute := AsyncMock(return_value=[]))

    async def commands(version: int, day: int) -> int:
        execute.reset_mock()
        text = (
            f"FROM {node.base} AS source\nWORKDIR /{version}\n"
            f"FROM {node.base}\nLABEL day={day}\n{first.format(version)}\nWORKDIR /app\n"
            "RUN --mount=type=cache,target=/out cp /out/program ."
        )
        await node.build(BuildRequest(text=text))
        return execute.await_count

    assert await commands(version=1, day=1) == 2
    assert await commands(version=2, day=2) == 2
    assert await commands(version=2, day=3) == 0
    assert await commands(version=1, day=4) == 0
