"""Serves the connections that tasks make to their socket of the API (label shoal.api).

    container ──Unix socket──► its node ──stream, mutual TLS──► manager ──socket pair──► API

The node's certificate says who relays, and the store says whether the task runs there and what its
service is granted now. If that changes, the connection is cut.
"""

import asyncio
import contextlib
import socket
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import TYPE_CHECKING

from common.asyncio_tasks import race
from common.errors import Forbidden, NodeRemoved, ShoalError, Unavailable
from common.model.access_control import Caller
from common.model.caller_context import acting_as
from common.model.extension_labels import API, STACK
from common.model.node import Node
from common.model.service import Service
from common.model.task import Task
from common.protocol.api_socket import PATH
from common.wire import rpc
from common.wire.socket_relay import LIMIT, RelayStream, relay
from manager.queries.task_api_access import task_identity
from manager.store.store import Store
from manager.store.watch import WatchLagged

if TYPE_CHECKING:
    from manager.manager import Manager

# Connections at one manager. No service or stack can take them all.
CONNECTIONS_MAX = 2048
OF_SERVICE_MAX = 256
OF_STACK_MAX = 512
# A task that sends this much at once uploads something, and its reader may be slow. For smaller
# requests, it matters more that the failure of a manager is noticed soon.
_UPLOAD_BYTES = 16 * 1024

ServeApi = Callable[[socket.socket, Callable[[], Caller]], Awaitable[object]]
"""Lets the API serve and close a connection. The function names the sender of each request."""


class TaskApiConnection:
    """One connection of a task. It keeps the rights with which it began, or ends."""

    def __init__(self, store: Store, node_id: str, task_id: str) -> None:
        """Raises Forbidden."""
        self._store, self._node_id, self._task_id = store, node_id, task_id
        self._caller, self.service_id = self._look_up()
        with acting_as(None):
            service = store.view().get(Service, self.service_id)
        stack = service.spec.labels.get(STACK) if service is not None else None
        self.stack = f"stack {stack or self.service_id}"
        self.depends_on = node_id, task_id, self.service_id, self.stack
        self.revoked = asyncio.Event()

    def identify_caller(self) -> Caller:
        """Return the sender of a request. Raises Forbidden."""
        if self._look_up()[0] != self._caller:
            raise Forbidden(f"the rights of service {self._caller.name} have changed; try again")
        return self._caller

    def check_permissions(self) -> None:
        try:
            self.identify_caller()
        except Forbidden:
            self.revoked.set()

    def _look_up(self) -> tuple[Caller, str]:
        with acting_as(None):
            return task_identity(self._store.view(), self._node_id, self._task_id)


class TaskApiRelay:
    """The connections of tasks at this manager. `run` has to run while it serves any."""

    def __init__(self, serve_api: ServeApi) -> None:
        self._serve_api = serve_api
        self._open: set[TaskApiConnection] = set()
        self._by_object: dict[str, set[TaskApiConnection]] = defaultdict(set)

    async def run(self, store: Store) -> None:
        """Cut the connections whose rights change, until cancelled."""
        with store.watch(kinds=frozenset({Node, Service, Task})) as watcher:
            while True:
                try:
                    ids = {event.object.id for event in await watcher.next()}
                    touched = {one for id in ids for one in self._by_object.get(id, ())}
                except WatchLagged:
                    touched = self._open
                for connection in touched:
                    connection.check_permissions()

    @contextlib.contextmanager
    def admit_connection(
        self, store: Store, node_id: str, task_id: str
    ) -> Iterator[TaskApiConnection]:
        """Yield a new connection of a task. Raises Forbidden, Unavailable."""
        connection = TaskApiConnection(store, node_id, task_id)
        of_service = len(self._by_object.get(connection.service_id, ()))
        of_stack = len(self._by_object.get(connection.stack, ()))
        if (
            len(self._open) >= CONNECTIONS_MAX
            or of_service >= OF_SERVICE_MAX
            or of_stack >= OF_STACK_MAX
        ):
            raise Unavailable("this manager has too many connections of tasks")
        self._open.add(connection)
        for id in connection.depends_on:
            self._by_object[id].add(connection)
        try:
            yield connection
        finally:
            self._open.remove(connection)
            for id in connection.depends_on:
                self._by_object[id].discard(connection)
                if not self._by_object[id]:
                    del self._by_object[id]

    async def serve(self, connection: TaskApiConnection, stream: RelayStream) -> None:
        """Connect `stream` to the API, until one of them ends or the rights change."""
        ours, theirs = socket.socketpair()
        with ours:
            ours.setblocking(False)
            await self._serve_api(theirs, connection.identify_caller)
            async with race(relay(ours, stream), connection.revoked.wait()):
                pass


async def wait_for_task_in_store(manager: "Manager", task_id: str) -> None:
    """Let a follower's store learn of a task that has just started, if there is a leader."""
    task = manager.store.view().get(Task, task_id)
    if task is None or not task.node_id:
        with contextlib.suppress(ShoalError, TimeoutError):
            async with asyncio.timeout(rpc.CONNECT_S):
                await manager.catch_up()


async def connect_to_manager(
    client: rpc.Client, managers: Iterable[str], task_id: str
) -> RelayStream:
    """Open a task's stream to the first of `managers` that takes it. Raises ShoalError."""
    refused, reason = False, "none is known"
    for address in managers:
        try:
            stream = await client.open_stream(address, PATH.format(task=task_id), limit=LIMIT)
            stream.allow_slow_reader(_UPLOAD_BYTES)
            return stream
        except NodeRemoved:
            raise
        except ShoalError as error:
            refused, reason = refused or isinstance(error, Forbidden), str(error)
    if refused:
        raise Forbidden(
            f"the managers refuse task {task_id}: it has ended, or its service has no label {API}"
        )
    raise Unavailable(f"no manager can be reached, or all have too many connections: {reason}")
