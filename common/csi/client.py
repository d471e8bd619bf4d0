"""Finds and calls the storage plugins of this machine.

Each plugin serves CSI over gRPC at its socket `NAME.sock`. All sockets are in one directory. The
gRPC library is loaded when the first plugin is called, because most machines have no plugin.
"""

import asyncio
import contextlib
import importlib
import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from common.asyncio_tasks import read_in_thread
from common.csi.messages import METHODS
from common.errors import NotFound, Unavailable, describe_error
from common.wire.protobuf import Codec

CALL_S = 15.0  # time limit for fast operations
SLOW_S = 120.0  # first time limit for slow operations
SLOW_MAX_S = 3600.0  # longest time limit for slow operations
# Slow operations, such as formatting a volume. After a timeout, a plugin may begin them anew. So
# each timeout doubles the time limit of the next call, up to `SLOW_MAX_S`. Otherwise, a large disk
# could never be formatted. Other operations are short, or continue in the plugin after a timeout.
_SLOW = {
    "Controller/CreateVolume",
    "Controller/DeleteVolume",
    "Node/NodeStageVolume",
    "Node/NodePublishVolume",
}
# Maximum size of an answer in bytes. It is low, because the cluster's state contains the answers.
ANSWER_MAX = 1 << 16
_SOCKET = ".sock"
_NAME = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]{0,127}")
# The plugin may still be working after these errors. Only another call can show if it has ended.
_MAY_CONTINUE = {"CANCELLED", "DEADLINE_EXCEEDED", "UNAVAILABLE", "ABORTED", "UNKNOWN", "INTERNAL"}


class PluginFailed(Unavailable):
    """The plugin reported an error or did not answer.

    `final` says that the plugin has stopped working on the request.
    """

    def __init__(self, message: str, *, final: bool = False) -> None:
        super().__init__(message)
        self.final = final


class Plugin:
    """A connection to one plugin.

    `client` is the module `grpclib.client`. `time_limits` has the time limits for the next calls of
    operations that timed out.
    """

    def __init__(
        self, name: str, channel: Any, client: Any, time_limits: dict[tuple[str, ...], float]
    ) -> None:
        self._name = name
        self._channel = channel
        self._client = client
        self._time_limits = time_limits

    async def call(self, method: str, **request: Any) -> dict[str, Any]:
        """Call a method in `messages.METHODS`, and return the plugin's answer.

        Raises PluginFailed. After a timeout, call again, because the plugin may still be working.
        """
        sent, comes = METHODS[method]
        client, what = self._client, f"plugin {self._name}: {method.partition('/')[2]}"
        ask = client.UnaryUnaryMethod(self._channel, f"/csi.v1.{method}", sent, comes)
        work = (self._name, method, request.get("volume_id") or request.get("name", ""))
        deadline_s = self._time_limits.get(work, SLOW_S) if method in _SLOW else CALL_S
        try:
            async with asyncio.timeout(deadline_s), ask.open() as stream:
                await stream.send_message(request, end=True)
                answer: dict[str, Any] | None = await stream.recv_message()
        except TimeoutError as error:
            if method in _SLOW:
                self._time_limits[work] = min(2 * deadline_s, SLOW_MAX_S)
            raise PluginFailed(f"{what} took longer than {deadline_s:g} s") from error
        except client.GRPCError as error:
            status, text = error.status.name, error.message or "no reason given"
            if final := status not in _MAY_CONTINUE:
                self._time_limits.pop(work, None)
            raise PluginFailed(f"{what}: {text} ({status})", final=final) from error
        except Exception as error:  # grpclib can raise any exception after an unexpected answer
            raise PluginFailed(f"{what}: {describe_error(error)}") from error
        if answer is None:
            raise PluginFailed(f"{what}: there was no answer")
        self._time_limits.pop(work, None)
        return answer


class CSIPlugins:
    """The storage plugins of this machine."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._time_limits: dict[tuple[str, ...], float] = {}

    def names(self) -> list[str]:
        """Return the names of all plugins. This reads a directory, so call it in a thread."""
        try:
            found = [entry.name for entry in self._directory.iterdir() if entry.suffix == _SOCKET]
        except OSError:
            return []
        return sorted(name.removesuffix(_SOCKET) for name in found)

    @contextlib.asynccontextmanager
    async def connect(self, name: str) -> AsyncIterator[Plugin]:
        """Yield an object that calls the plugin `name`. Raises NotFound if it has no socket."""
        path = self._directory / f"{name}{_SOCKET}"
        if not _NAME.fullmatch(name) or not path.exists():
            raise NotFound(f"storage plugin {name[:80]!r} is not here: there is no socket {path}")
        client = await read_in_thread(importlib.import_module, "grpclib.client")
        channel = client.Channel(path=str(path), codec=Codec(ANSWER_MAX))
        try:
            yield Plugin(name, channel, client, self._time_limits)
        finally:
            channel.close()
