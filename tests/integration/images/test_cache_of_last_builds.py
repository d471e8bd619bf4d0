"""Counts how often a large RUN is executed on a small disk, with real containers on a tmpfs."""

import datetime as dt
import io
import random
import subprocess
import tarfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, cast

import pytest

from common.clock import SystemClock
from common.disk.disk_space import read_disk_space
from common.errors import ShoalError
from common.ids import IdGenerator
from tests.support.fakes.fake_node import BUSYBOX, EngineNode
from worker.builder.build_request import BuildRequest, BuildTenant
from worker.builder.build_service import BuildService
from worker.images.image_service import ImageService
from worker.pressure.disk_reclaim import DiskReclaimer
from worker.pressure.shortage_log import ShortageLog

pytestmark = [pytest.mark.root, pytest.mark.timeout(200)]
MIB = 1 << 20
DISK = 100 * MIB
# A layer counts twice, packed and unpacked. So the first RUN takes more than a tenth of the disk.
DOCKERFILE = """
FROM scratch AS build
COPY bin /bin
COPY lock /
RUN --mount=type=cache,target=/downloads echo installing; head -c 6000000 /dev/urandom >/modules
COPY source /
RUN head -c 3000000 /dev/urandom >/compiled; sh /source
FROM scratch
COPY --from=build /source /
"""


class Calendar(SystemClock):
    """A clock that can skip time, because the cache shrinks only every ten minutes."""

    skipped = dt.timedelta()

    def now(self) -> dt.datetime:
        return super().now() + self.skipped


class Node:
    def __init__(self, node: EngineNode, images: ImageService) -> None:
        self.images, self.clock, self.state_dir = images, Calendar(), node.config.state_dir
        self.installations = 0
        self._node = node
        self._releases = 0

    async def start(self) -> None:
        engine = self._node.engine
        self.builds = BuildService(engine, self.images, self.clock, self.state_dir / "builds")
        await self.builds.open()
        self.reclaimer = DiskReclaimer(
            config=self._node.config,
            engine=engine,
            images=self.images,
            builds=self.builds,
            last_use=lambda _: 0.0,
            shortages=ShortageLog(IdGenerator(random.Random(1))),
            clock=self.clock,
        )
        self.images.incoming.reserve.make_room = self.reclaimer.make_room

    async def stop(self) -> None:
        await self.builds.close()
        await self.reclaimer.close()

    async def release(
        self, service: str = "web", role: str = "", lock: str = "1", code: int = 0, hours: int = 1
    ) -> str:
        """Build a changed source, wait until the cache has shrunk, and return the image's id."""

        async def report(item: dict[str, Any]) -> None:
            self.installations += item.get("stream") == "installing\n"

        self._releases += 1
        self.clock.skipped += dt.timedelta(hours=hours)
        source = f"exit {code} # {self._releases}"
        files = {"Dockerfile": DOCKERFILE, "lock": lock, "source": source}
        tenant = BuildTenant(role, lambda _: False) if role else None
        request = BuildRequest(service=service, tenant=tenant)
        try:
            return await self.builds.build(request, context(files), report)
        finally:
            await self.builds._background.wait()

    async def cached(self, text: str) -> int:
        return sum(text in entry.told for entry in await self.builds.cache_entries())


async def context(files: dict[str, str]) -> AsyncIterator[bytes]:
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w", dereference=True) as tar:
        tar.add(BUSYBOX, "bin/sh")
        link = tarfile.TarInfo("bin/head")
        link.type, link.linkname = tarfile.SYMTYPE, "sh"
        tar.addfile(link)
        for name, text in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(text)
            tar.addfile(member, io.BytesIO(text.encode()))
    yield out.getvalue()


def run(*command: str | Path) -> None:
    subprocess.run(command, check=True)


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    state = tmp_path / "state"
    state.mkdir()
    run("mount", "-t", "tmpfs", "-o", f"size={DISK}", "tmpfs", state)
    try:
        engine_node = EngineNode(tmp_path)
        images = ImageService(engine_node.config)
        await images.open()
        engine_node.images = cast(Any, images)
        engine_node.engine = engine_node._new()
        await engine_node.engine.open()
        node = Node(engine_node, images)
        await node.start()
        yield node
        await node.stop()
        await engine_node.close()
        await images.close()
    finally:
        run("umount", "--lazy", state)


@pytest.mark.release_check
async def test_in_ten_releases_each_role_installs_once(node: Node) -> None:
    for number in range(10):
        await node.release(role=("", "ci")[number % 2])
        if number == 4:
            await node.stop()
            await node.start()
    assert node.installations == 2
    assert await node.cached("/compiled") == 2  # those of earlier builds are gone
    assert await node.cached("cached mount") == 2


@pytest.mark.release_check
async def test_the_many_builds_of_one_service_do_not_push_out_the_last_of_another(
    node: Node,
) -> None:
    await node.release("rare", lock="2")
    for _ in range(12):  # more than fit, and too quick for the cache to shrink by itself
        await node.release(hours=0)
    assert await node.cached("/compiled") < 13
    await node.release("rare", lock="2", hours=0)
    assert node.installations == 2


async def test_a_failed_build_keeps_its_steps_and_those_of_the_build_before(node: Node) -> None:
    await node.release()
    for _ in range(2):
        with pytest.raises(ShoalError, match="non-zero code"):
            await node.release(lock="2", code=1)
    await node.release()
    assert node.installations == 2
    assert await node.cached("installing") == 1


async def test_the_cache_of_a_removed_image_goes(node: Node) -> None:
    image = await node.release("preview", lock="2")
    await node.images.remove(image, True, lambda _: ())
    await node.release()
    assert await node.cached("installing") == 1


async def test_the_last_build_gives_way_if_space_is_short_and_reused_steps_go_last(
    node: Node,
) -> None:
    async def fill(name: str) -> None:
        room = read_disk_space(node.state_dir)
        size = room.free - 2 * room.reserved_bytes + 2 * MIB
        run("fallocate", "-l", str(size), node.state_dir / name)
        await node.reclaimer.make_room(node.state_dir, 0)
        assert read_disk_space(node.state_dir).free >= 2 * room.reserved_bytes

    for _ in range(2):
        await node.release()
    await fill("first")
    assert (await node.cached("installing"), await node.cached("/compiled")) == (1, 0)
    await fill("second")
    assert await node.cached("installing") == 0


async def test_a_size_that_the_user_gives_holds_for_the_last_build(node: Node) -> None:
    await node.release()
    await node.builds.prune_cache(lambda _: True, keep=MIB)
    assert await node.cached("installing") == 0


@pytest.mark.parametrize("damage", [b"", b'{"a": 1}', b"\xff"])
async def test_a_damaged_list_of_last_builds_is_replaced(node: Node, damage: bytes) -> None:
    await node.stop()
    (node.state_dir / "builds/last-builds.json").write_bytes(damage)
    await node.start()
    for _ in range(2):
        await node.release()
    assert node.installations == 1
