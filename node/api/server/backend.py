"""The interface through which the HTTP API uses the daemon."""

from typing import TYPE_CHECKING, Protocol

from aiohttp import web

from common.clock import Clock
from common.config import DaemonConfig
from common.ids import Ids
from common.wire.message_stream import Stream
from node.listeners.access_port import AccessPort
from node.membership.local_state import LocalNodeState
from worker.builder.build_service import Builds
from worker.engine.engine import Engine
from worker.images.image_service import Images
from worker.network.controller.controller import NetworkController
from worker.task_needs import TaskNeeds

if TYPE_CHECKING:
    from manager.manager import Manager
    from node.membership.swarm import Swarm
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
    def ids(self) -> Ids: ...
    @property
    def engine(self) -> Engine: ...
    @property
    def images(self) -> Images: ...
    @property
    def builds(self) -> Builds: ...
    @property
    def networks(self) -> NetworkController: ...
    @property
    def disk_warnings(self) -> tuple[str, ...]:
        """One warning for each nearly full disk that holds files of Shoal."""
        ...

    def task_needs(self) -> TaskNeeds:
        """Return what the unfinished tasks of this node use."""
        ...

    async def route_counters(self) -> "list[RouteCounters]":
        """Return what this node's proxy has counted; nothing if none runs."""
        ...

    @property
    def access(self) -> AccessPort: ...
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
