"""Runs a storage plugin (CSI) whose volumes are directories of this machine, with real gRPC.

    python -P tests/support/fakes/fake_csi.py SOCKET DIRECTORY

The file DIRECTORY/calls has a line for each call of a method without "Get" in its name.
DIRECTORY/fail has the names of methods that should fail, and DIRECTORY/volumes the content of the
volumes.
"""

import asyncio
import os
import stat
import subprocess
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any

from grpclib.const import Cardinality, Handler, Status
from grpclib.exceptions import GRPCError
from grpclib.server import Server

from common.csi.messages import METHODS
from common.wire.protobuf import Codec

Answer = dict[str, Any]


def bind(source: Path, target: Path) -> None:
    subprocess.run(["mount", "--bind", source, target], check=True)


def unbind(target: Path) -> None:
    subprocess.run(["umount", target], check=True)


class FakePlugin:
    """A storage plugin. `mount` makes a directory appear at another path, until `unmount`."""

    def __init__(
        self,
        directory: Path,
        mount: Callable[[Path, Path], None] = bind,
        unmount: Callable[[Path], None] = unbind,
    ) -> None:
        self.directory = directory
        self._mount, self._unmount = mount, unmount
        (directory / "volumes").mkdir(parents=True, exist_ok=True)

    @property
    def calls(self) -> list[str]:
        path = self.directory / "calls"
        return path.read_text().splitlines() if path.exists() else []

    def fail(self, *methods: str) -> None:
        (self.directory / "fail").write_text("\n".join(methods))

    def __mapping__(self) -> dict[str, Handler]:
        """Return the plugin's gRPC methods by path, as grpclib needs them."""
        return {
            f"/csi.v1.{name}": Handler(
                partial(self._serve, name.partition("/")[2]),
                Cardinality.UNARY_UNARY,
                *tables,  # type: ignore[arg-type]
            )
            for name, tables in METHODS.items()
        }

    async def _serve(self, name: str, stream: Any) -> None:
        request = await stream.recv_message()
        fail = self.directory / "fail"
        if fail.exists() and name in fail.read_text().split():
            raise GRPCError(Status.INVALID_ARGUMENT, "as you like it")
        if "Get" not in name:
            with (self.directory / "calls").open("a") as calls:
                calls.write(f"{name} {request.get('volume_id') or request.get('name')}\n")
        await stream.send_message(getattr(self, name, lambda _: {})(request))

    def GetPluginCapabilities(self, _: Answer) -> Answer:
        return {"capabilities": [{"service": {"type": 1}}]}

    def ControllerGetCapabilities(self, _: Answer) -> Answer:
        return {"capabilities": [{"rpc": {"type": kind}} for kind in (1, 2)]}

    def NodeGetCapabilities(self, _: Answer) -> Answer:
        return {"capabilities": [{"rpc": {"type": 1}}]}

    def NodeGetInfo(self, _: Answer) -> Answer:
        return {"node_id": "fake-1", "accessible_topology": {"segments": {"zone": "a"}}}

    def CreateVolume(self, request: Answer) -> Answer:
        id = f"fake-{request['name']}"
        (self.directory / "volumes" / id).mkdir(exist_ok=True)
        return {"volume": {"volume_id": id, "volume_context": {"made": "yes"}}}

    def DeleteVolume(self, request: Answer) -> Answer:
        place = self.directory / "volumes" / request["volume_id"]
        if place.exists():
            for each in place.iterdir():
                each.unlink()
            place.rmdir()
        return {}

    def ControllerPublishVolume(self, request: Answer) -> Answer:
        return {"publish_context": {"node": request["node_id"]}}

    def NodePublishVolume(self, request: Answer) -> Answer:
        target = Path(request["target_path"])
        if request["volume_capability"]["block"] is not None:
            # /dev/zero takes the place of a disk
            os.mknod(target, stat.S_IFCHR | 0o600, os.makedev(1, 5))
        elif not target.exists():
            target.mkdir()
            self._mount(self.directory / "volumes" / request["volume_id"], target)
        return {}

    def NodeUnpublishVolume(self, request: Answer) -> Answer:
        target = Path(request["target_path"])
        if target.is_char_device():
            target.unlink()
        elif target.exists():
            self._unmount(target)
            target.rmdir()
        return {}


async def serve(plugin: Any, socket: Path, ready: Callable[[], Awaitable[None]]) -> None:
    """Serve the plugin at `socket` until the block of `ready` ends."""
    server = Server([plugin], codec=Codec(1 << 20))  # type: ignore[arg-type]
    await asyncio.to_thread(_make_room, socket)  # noqa: TID251
    await server.start(path=str(socket))
    try:
        await ready()
    finally:
        server.close()
        await server.wait_closed()


def _make_room(socket: Path) -> None:
    socket.parent.mkdir(parents=True, exist_ok=True)
    socket.unlink(missing_ok=True)


async def _for_ever() -> None:
    await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(serve(FakePlugin(Path(sys.argv[2])), Path(sys.argv[1]), _for_ever))
