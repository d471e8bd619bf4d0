"""A node that answers requests about its volumes."""

import contextlib
import random
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from common.clock import SystemClock
from common.ids import IdGenerator
from common.protocol.local_volumes import VolumeReply, VolumeRequest
from worker.volumes.move_sender import VolumeMoveSender
from worker.volumes.request_handler import VolumeRequestHandler
from worker.volumes.volume_service import VolumeService


class Node:
    """A node with volumes. `others` are the nodes that it can reach, by id."""

    def __init__(self, directory: Path, others: "dict[str, Node]") -> None:
        self.id, self.others = directory.name, others
        others[self.id] = self
        self.directory = directory
        self.containers: dict[str, list[str]] = {}  # volume -> the containers that use it
        self.running: list[str] = []
        # number of bytes after which this node's stream breaks; None: never
        self.cut_after: int | None = None
        self.replies: list[VolumeReply] = []

    async def start(self) -> "Node":
        """Start the daemon, also after a crash."""
        ids = IdGenerator(random.Random(1))
        self.volumes = VolumeService(
            self.directory, SystemClock(), ids, lambda *_: None, lambda _: []
        )
        await self.volumes.open()
        self.offers = VolumeMoveSender(self.volumes, lambda _: self.running)
        self.handler = VolumeRequestHandler(
            self.volumes, lambda name: self.containers.get(name, []), self.offers, self._open
        )
        return self

    async def ask(self, action: str, name: str = "", **more: Any) -> VolumeReply:
        async def send(reply: VolumeReply) -> None:
            self.replies.append(reply)

        fields = {"move_id": "m"} | more
        asked = VolumeRequest(request_id="r1", action=action, name=name, **fields)
        await self.handler.serve(asked, send)
        return self.replies[-1]

    @contextlib.asynccontextmanager
    async def _open(self, node_id: str, address: str, move_id: str) -> AsyncIterator[Any]:
        source = self.others[node_id]

        async def iter_any() -> AsyncIterator[bytes]:
            left = source.cut_after
            async with contextlib.aclosing(source.offers.stream_volume(move_id, self.id)) as pieces:
                async for piece in pieces:
                    yield piece[:left]
                    if left is not None and (left := left - len(piece)) <= 0:
                        return

        yield SimpleNamespace(content=SimpleNamespace(iter_any=iter_any))
