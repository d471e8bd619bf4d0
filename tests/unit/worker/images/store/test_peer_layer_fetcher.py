"""Tests what happens if another node, or the own disk, fails during the download of a layer."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import aiohttp
import pytest

from common.errors import Unavailable
from common.protocol.layer_peers import ImagePeer
from worker.images.registry.blob_writer import BlobWriter
from worker.images.registry.peer_layer_fetcher import LayerPeers
from worker.images.store.content_store import DiskFull
from worker.images.store.manifest import Descriptor


async def test_a_node_that_is_down_is_not_asked_for_the_remaining_layers(tmp_path: Path) -> None:
    asked: list[str] = []

    @contextlib.asynccontextmanager
    async def ask(
        node: ImagePeer, digest: str, offset: int, whole: bool
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        asked.append(digest)
        await asyncio.sleep(0.01)
        raise Unavailable(f"cannot reach {node.address}")
        yield

    peers = LayerPeers(
        "here", [ImagePeer(node_id="down", address="192.0.2.1:1", has=True)], ask, AsyncMock()
    )
    layers = [Descriptor(digest=f"sha256:{number:064}", size=1) for number in range(20)]
    found = await asyncio.gather(
        *(peers.fetch_layer(one, tmp_path / one.digest, lambda _: None) for one in layers)
    )
    assert found == [False] * 20
    assert len(asked) == 4, "only the simultaneous requests"


async def test_a_full_disk_does_not_count_as_a_failure_of_the_other_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The registry would be asked for the layer, which does not fit either."""

    async def content() -> AsyncIterator[bytes]:
        yield b"1"

    @contextlib.asynccontextmanager
    async def ask(*_: object) -> AsyncIterator[aiohttp.ClientResponse]:
        yield cast(Any, SimpleNamespace(content=SimpleNamespace(iter_any=content)))

    def fail(*_: object) -> None:
        raise DiskFull("no space left")

    monkeypatch.setattr(BlobWriter, "write", fail)
    peers = LayerPeers(
        "here", [ImagePeer(node_id="there", address="192.0.2.1:1", has=True)], ask, AsyncMock()
    )
    layer = Descriptor(digest=f"sha256:{'a' * 64}", size=1)
    with pytest.raises(DiskFull):
        await peers.fetch_layer(layer, tmp_path / "layer", lambda _: None)
