"""Simulates storage plugins without sockets, for tests in virtual time."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from common.csi.client import PluginFailed
from common.errors import NotFound


class FakeStorage:
    """Provides one storage plugin, "fake". It has the methods of `Plugins`.

    `broken`: methods that fail. `silent`: methods that never answer.
    """

    def __init__(self) -> None:
        self.calls: list[str] = []
        self.requests: dict[str, dict[str, Any]] = {}  # method -> the last request to it
        self.broken: set[str] = set()
        self.silent: set[str] = set()
        self.is_there = True

    def names(self) -> list[str]:
        return ["fake"] if self.is_there else []

    @contextlib.asynccontextmanager
    async def connect(self, name: str) -> AsyncIterator["FakeStorage"]:
        assert name == "fake"
        if not self.is_there:
            raise NotFound("no such plugin")
        yield self

    async def call(self, method: str, **request: Any) -> dict[str, Any]:
        name = method.partition("/")[2]
        if name == "NodeGetInfo":
            place = {"segments": {"zone": "a"}}
            return {"node_id": "fake-1", "max_volumes_per_node": 7, "accessible_topology": place}
        if name == "NodeGetCapabilities":
            return {"capabilities": [{"rpc": {"type": 1}}]}
        self.calls.append(name)
        self.requests[name] = request
        if name in self.silent:
            await asyncio.Event().wait()
        if name in self.broken:
            raise PluginFailed(f"{name} does not work")
        if name == "NodePublishVolume":
            self.publish(Path(request["target_path"]))
        if name == "NodeUnpublishVolume":
            self.unpublish(Path(request["target_path"]))
        return {}

    def publish(self, target: Path) -> None:
        """Make a link, because a mount needs root."""
        if not target.is_symlink():
            target.symlink_to("staged")

    def unpublish(self, target: Path) -> None:
        if target.is_symlink():
            target.unlink()
        elif target.exists():
            target.rmdir()
