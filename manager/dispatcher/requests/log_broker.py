"""Combines the log lines of a service's tasks, which come from many nodes, into one stream.

Each node is asked for the lines of its tasks. It may send `CREDIT` chunks of lines before the
reader has read them, and one more for each chunk that was read. So a slow reader makes the nodes
wait, and does not fill this manager's memory. While a reader has too many unread chunks, no further
requests are sent for it, neither to nodes that are connected again nor for new tasks.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable

import msgspec

from common.errors import Unavailable
from common.ids import Ids
from common.model.task import Task
from common.protocol.dispatcher import (
    LogCancel,
    LogChunk,
    LogCredit,
    LogEnd,
    LogLine,
    LogRequest,
)

CREDIT = 8
STDERR = 2

Send = Callable[[str, LogRequest | LogCredit | LogCancel], bool]


class _Part:
    """A request to one node for log lines."""

    def __init__(
        self, *, node_id: str, task_ids: tuple[str, ...], since_ns: int, tail: int
    ) -> None:
        self.node_id = node_id
        self.task_ids = task_ids
        self.since_ns = since_ns
        self.tail = tail
        self.credit = CREDIT
        # Task id -> time just after its last line that arrived. After a reconnect, the logs of the
        # task continue from there.
        self.continue_ns: dict[str, int] = {}
        self.after: dict[str, tuple[int, int]] = {}  # the same, but exact: see LogRequest
        self.asked_ns = 0  # time of the first attempt to send the request


class _Subscription:
    """One client that reads logs."""

    def __init__(self, request: LogRequest, service_id: str, clock_ns: Callable[[], int]) -> None:
        self.request = request
        self.service_id = service_id
        self.clock_ns = clock_ns
        self.parts: dict[str, _Part] = {}  # request id -> request
        self.waiting: list[_Part] = []  # requests to send again when their node is connected again
        self.held: list[_Part] = []  # requests to send when the client has read more chunks
        self.tasks: set[str] = set()
        self.lines: deque[tuple[str, tuple[LogLine, ...]]] = deque()
        self.news = asyncio.Event()

    def push(self, request_id: str, lines: tuple[LogLine, ...]) -> None:
        self.lines.append((request_id, lines))
        self.news.set()

    def warn(self, part: _Part, text: str) -> None:
        line = LogLine(
            task_id=part.task_ids[0],
            stream=STDERR,
            time_ns=self.clock_ns(),
            data=f"warning: incomplete log stream: {text}\n".encode(),
        )
        self.push("", (line,))

    @property
    def has_room(self) -> bool:
        """Whether one more request for log lines may be sent to a node.

        It has to wait while the client has too many unread chunks.
        """
        return len(self.lines) < CREDIT * (len(self.parts) + 1)

    @property
    def done(self) -> bool:
        return not self.request.follow and not self.parts


class LogRelay:
    """Serves all clients that read the logs of services or tasks."""

    def __init__(self, ids: Ids, send: Send, clock_ns: Callable[[], int]) -> None:
        """`send` sends a message to the agent of a node.

        It returns False if the agent is not connected.
        """
        self._ids = ids
        self._send = send
        self._clock_ns = clock_ns
        self._readers: dict[int, _Subscription] = {}
        self._requests: dict[str, _Subscription] = {}
        self._count = 0
        self._over = False

    # Called for clients

    async def read(
        self, request: LogRequest, tasks: Iterable[Task], service_id: str = ""
    ) -> AsyncIterator[LogLine]:
        """Yield log lines of `tasks`.

        If `request.follow` is true, include new tasks of the service `service_id`.

        If a node is not available, there may be a line with a warning. The caller has to close the
        iterator. Raises Unavailable if this manager stops leading.
        """
        self._count += 1
        number = self._count
        reader = self._readers[number] = _Subscription(request, service_id, self._clock_ns)
        try:
            self._ask(reader, tasks, request.tail)
            while reader.lines or not reader.done:
                if not reader.lines:
                    if self._over:
                        raise Unavailable("another manager leads now; ask for the logs again")
                    reader.news.clear()
                    await reader.news.wait()
                    continue
                request_id, lines = reader.lines.popleft()
                for line in lines:
                    yield line
                self._credit(reader, request_id)
                held, reader.held = reader.held, []
                for part in held:
                    self._open(reader, part)
        finally:
            del self._readers[number]
            for request_id, part in reader.parts.items():
                del self._requests[request_id]
                self._send(part.node_id, LogCancel(request_id=request_id))

    # Called for messages of agents

    def chunk(self, node_id: str, chunk: LogChunk) -> None:
        """Store log lines from a node.

        Lines of tasks that were not requested are dropped. If the node sends more lines than it is
        allowed to, the request to this node is cancelled.
        """
        found = self._find(node_id, chunk.request_id)
        if found is None:
            return
        reader, part = found
        lines = tuple(line for line in chunk.lines if line.task_id in part.task_ids)
        if part.credit <= 0:
            self._send(node_id, LogCancel(request_id=chunk.request_id))
            self._finish(chunk.request_id, f"node {node_id} sent more lines than allowed")
            return
        part.credit -= 1
        part.continue_ns.update({line.task_id: line.time_ns + 1 for line in lines})
        part.after.update({line.task_id: line.mark for line in lines if line.mark})
        reader.push(chunk.request_id, lines)

    def end(self, node_id: str, end: LogEnd) -> None:
        if self._find(node_id, end.request_id) is not None:
            self._finish(end.request_id, end.error and f"node {node_id}: {end.error}")

    # Called by the dispatcher

    def connected(self, node_id: str) -> None:
        """Repeat the open requests to a node that is connected again."""
        for reader in self._readers.values():
            parts = [part for part in reader.waiting if part.node_id == node_id]
            reader.waiting = [part for part in reader.waiting if part.node_id != node_id]
            for part in parts:
                self._open(reader, part)

    def disconnected(self, node_id: str) -> None:
        """Handle the end of a node's session.

        Clients that follow the logs get more lines when the node is connected again. Other clients
        get a warning.
        """
        for request_id, reader in list(self._requests.items()):
            part = reader.parts[request_id]
            if part.node_id != node_id:
                continue
            if reader.request.follow:
                self._close(reader, request_id)
                reader.waiting.append(part)
            else:
                self._finish(request_id, f"node {node_id} disconnected")

    def close(self) -> None:
        """End all readers, because this manager has stopped leading."""
        self._over = True
        for reader in self._readers.values():
            reader.news.set()

    def observe(self, task: Task) -> None:
        """If `task` now has a node, request its log lines for clients that follow its service."""
        for reader in self._readers.values():
            if reader.request.follow and reader.service_id == task.service_id != "":
                self._ask(reader, (task,), -1)  # -1: all lines, since the task is new

    def _ask(self, reader: _Subscription, tasks: Iterable[Task], tail: int) -> None:
        by_node: dict[str, list[str]] = {}
        for task in tasks:
            if task.node_id and task.id not in reader.tasks:
                reader.tasks.add(task.id)
                by_node.setdefault(task.node_id, []).append(task.id)
        for node_id, ids in by_node.items():
            self._open(
                reader,
                _Part(
                    node_id=node_id,
                    task_ids=tuple(ids),
                    since_ns=reader.request.since_ns,
                    tail=tail,
                ),
            )

    def _open(self, reader: _Subscription, part: _Part) -> None:
        now_ns = self._clock_ns()
        part.asked_ns = part.asked_ns or now_ns
        if not reader.has_room:
            reader.held.append(part)
            return
        request_id = self._ids.new()
        part.credit = CREDIT
        request = msgspec.structs.replace(
            reader.request,
            request_id=request_id,
            task_ids=part.task_ids,
            since_ns=part.since_ns,
            tail=part.tail,
            credit=CREDIT,
            continue_ns=part.continue_ns.copy(),
            after=part.after.copy(),
            late_ns=max(now_ns - part.asked_ns, 0),
        )
        if self._send(part.node_id, request):
            reader.parts[request_id] = part
            self._requests[request_id] = reader
            return
        reader.warn(part, f"node {part.node_id} is not available")
        if reader.request.follow:
            reader.waiting.append(part)

    def _credit(self, reader: _Subscription, request_id: str) -> None:
        part = reader.parts.get(request_id)
        if part is not None:
            part.credit += 1
            self._send(part.node_id, LogCredit(request_id=request_id))

    def _find(self, node_id: str, request_id: str) -> tuple[_Subscription, _Part] | None:
        reader = self._requests.get(request_id)
        if reader is None or reader.parts[request_id].node_id != node_id:
            return None
        return reader, reader.parts[request_id]

    def _finish(self, request_id: str, warning: str) -> None:
        reader = self._requests[request_id]
        part = self._close(reader, request_id)
        if warning:
            reader.warn(part, warning)
        reader.news.set()

    def _close(self, reader: _Subscription, request_id: str) -> _Part:
        del self._requests[request_id]
        return reader.parts.pop(request_id)
