"""Combines the log lines of a service's tasks, which come from many nodes, into one stream.

Each node is asked for the lines of its tasks. It may send `CREDIT` chunks of lines before the
reader has read them, and one more for each chunk that was read. So a slow reader makes the nodes
wait, and does not fill this manager's memory. While a reader has too many unread chunks, no further
requests are sent for it, neither to nodes that are connected again nor for new tasks.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable
from dataclasses import dataclass, field
from functools import partial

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
from manager.dispatcher.requests.table import Reply, Requests

CREDIT = 8
STDERR = 2


@dataclass
class _Part:
    """The log lines that one node has to send. Each of its sessions gets a new request for them."""

    node_id: str
    task_ids: tuple[str, ...]
    tail: int
    current_id: str  # the task in whose name warnings are sent, as clients may hide earlier ones
    request_id: str = ""
    asked_ns: int = 0  # time of the first attempt to send the request
    # Task id -> time just after its last line that arrived. After a reconnect, the logs of the
    # task continue from there.
    continue_ns: dict[str, int] = field(default_factory=dict)
    after: dict[str, tuple[int, int]] = field(default_factory=dict)  # the same, but exact


class _Subscription:
    """One client that reads logs."""

    def __init__(self, request: LogRequest, followed_id: str, clock_ns: Callable[[], int]) -> None:
        self.request = request
        self.followed_id = followed_id
        self.clock_ns = clock_ns
        self.open: list[str] = []  # ids of the open requests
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
            task_id=part.current_id,
            stream=STDERR,
            time_ns=self.clock_ns(),
            data=f"warning: incomplete log stream: {text}\n".encode(),
        )
        self.push("", (line,))

    def end(self, part: _Part, warning: str) -> None:
        self.open.remove(part.request_id)
        if warning:
            self.warn(part, warning)
        self.news.set()

    @property
    def has_room(self) -> bool:
        """Whether one more request for log lines may be sent to a node.

        It has to wait while the client has too many unread chunks.
        """
        return len(self.lines) < CREDIT * (len(self.open) + 1)

    @property
    def done(self) -> bool:
        return not self.request.follow and not self.open


class LogRelay:
    """Serves all clients that read the logs of services or tasks."""

    def __init__(self, ids: Ids, requests: Requests, clock_ns: Callable[[], int]) -> None:
        self._ids = ids
        self._requests = requests
        self._clock_ns = clock_ns
        self._readers: list[_Subscription] = []
        self._over = False

    # Called for clients

    async def read(
        self, request: LogRequest, tasks: Iterable[Task], followed_id: str = ""
    ) -> AsyncIterator[LogLine]:
        """Yield log lines of `tasks`.

        If `request.follow` is true, include tasks that get a node later, if `followed_id` is their
        id or that of their service.

        If a node is not available, there may be a line with a warning. The caller has to close the
        iterator. Raises Unavailable if this manager stops leading.
        """
        reader = _Subscription(request, followed_id, self._clock_ns)
        self._readers.append(reader)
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
                self._requests.send(LogCredit(request_id=request_id))
                held, reader.held = reader.held, []
                for part in held:
                    self._open(reader, part)
        finally:
            self._readers.remove(reader)
            for request_id in reader.open:
                self._requests.cancel(LogCancel(request_id=request_id))

    # Called by the dispatcher

    def connected(self, node_id: str) -> None:
        """Repeat the open requests to a node that is connected again."""
        for reader in self._readers:
            parts = [part for part in reader.waiting if part.node_id == node_id]
            reader.waiting = [part for part in reader.waiting if part.node_id != node_id]
            for part in parts:
                self._open(reader, part)

    def close(self) -> None:
        """End all readers, because this manager has stopped leading."""
        self._over = True
        for reader in self._readers:
            reader.news.set()

    def observe(self, task: Task) -> None:
        """If `task` now has a node, request its log lines for clients that follow it."""
        for reader in self._readers:
            if reader.request.follow and reader.followed_id in {task.id, task.service_id} - {""}:
                self._ask(reader, (task,), -1)  # -1: all lines, since the task is new

    def _ask(self, reader: _Subscription, tasks: Iterable[Task], tail: int) -> None:
        by_node: dict[str, list[Task]] = {}
        for task in tasks:
            if task.node_id and task.id not in reader.tasks:
                reader.tasks.add(task.id)
                by_node.setdefault(task.node_id, []).append(task)
        for node_id, own in by_node.items():
            current = max(own, key=lambda task: (not task.status.state.has_ended, task.created_at))
            self._open(reader, _Part(node_id, tuple(task.id for task in own), tail, current.id))

    def _open(self, reader: _Subscription, part: _Part) -> None:
        now_ns = self._clock_ns()
        part.asked_ns = part.asked_ns or now_ns
        if not reader.has_room:
            reader.held.append(part)
            return
        part.request_id = self._ids.new()
        request = msgspec.structs.replace(
            reader.request,
            request_id=part.request_id,
            task_ids=part.task_ids,
            tail=part.tail,
            credit=CREDIT,
            continue_ns=part.continue_ns.copy(),
            after=part.after.copy(),
            late_ns=max(now_ns - part.asked_ns, 0),
        )
        if self._requests.open(part.node_id, request, partial(self._take, reader, part), CREDIT):
            reader.open.append(part.request_id)
            return
        reader.warn(part, f"node {part.node_id} is not available")
        if reader.request.follow:
            reader.waiting.append(part)

    def _take(self, reader: _Subscription, part: _Part, reply: Reply | None) -> None:
        """Handle a node's reply. Lines of tasks that were not requested are dropped."""
        match reply:
            case LogChunk() if self._requests.spend(part.request_id):
                lines = tuple(line for line in reply.lines if line.task_id in part.task_ids)
                part.continue_ns.update({line.task_id: line.time_ns + 1 for line in lines})
                part.after.update({line.task_id: line.mark for line in lines if line.mark})
                reader.push(part.request_id, lines)
            case LogChunk():
                self._requests.cancel(LogCancel(request_id=part.request_id))
                reader.end(part, f"node {part.node_id} sent more lines than allowed")
            case LogEnd():
                self._requests.close(part.request_id)
                reader.end(part, reply.error and f"node {part.node_id}: {reply.error}")
            case None if reader.request.follow:
                reader.end(part, "")
                reader.waiting.append(part)
            case None:
                reader.end(part, f"node {part.node_id} disconnected")
