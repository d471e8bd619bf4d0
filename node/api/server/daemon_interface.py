"""The interface through which the HTTP API uses the daemon."""

from typing import TYPE_CHECKING, Protocol

from aiohttp import web

from common.clock import Clock
from common.config import DaemonConfig
from common.ids import IdGenerator
from common.wire.message_stream import Stream
from node.listeners.remote_access import RemoteAccessListener
from node.membership.local_state import LocalNodeState
from worker.builder.build_service import BuildService
from worker.engine.engine import Engine
from worker.images.image_service import ImageService
from worker.network.controller.controller import NetworkController
from worker.prune_protection import ResourcesUsedByTasks

if TYPE_CHECKING:
    from manager.manager import Manager
    from node.membership.swarm_lifecycle import Swarm
    from worker.proxy.statistics import RouteCounters


class Backend(Protocol):
    """The daemon of one machine. `manager` is None unless this node is a manager."""

    @property
    def config(self) -> DaemonConfig: ...
    @property
    def version(self) -> str: ...
    @property
    def clock(self) -> Clock: ...
    @property
    def ids(self) -> IdGenerator: ...
    @property
    def engine(self) -> Engine: ...
    @property
    def images(self) -> ImageService: ...
    @property
    def builds(self) -> BuildService: ...
    @property
    def networks(self) -> NetworkController: ...
    @property
    def disk_warnings(self) -> tuple[str, ...]:
        """One warning for each nearly full disk that holds files of Shoal."""
        ...

    def task_references(self) -> ResourcesUsedByTasks:
        """Return what the unfinished tasks of this node use."""
        ...

    async def route_counters(self) -> "list[RouteCounters]":
        """Return what this node's proxy has counted; nothing if none runs."""
        ...

    @property
    def access(self) -> RemoteAccessListener: ...
    @property
    def manager(self) -> "Manager | None": ...
    @property
    def swarm(self) -> LocalNodeState: ...
    def load_swarm(self) -> "Swarm":
        """Return `swarm` as an object that can create, join and leave a cluster."""
        ...

    async def stream_to_leader(self, path: str) -> Stream:
        """Open a stream to `path` of the leading manager's API. Raises ShoalError."""
        ...

    async def forward(self, request: web.Request, wait_s: float = ...) -> web.StreamResponse:
        """Forward `request` to the leading manager and stream its response back.

        Waits up to `wait_s` seconds for a leader.
        """
        ...
