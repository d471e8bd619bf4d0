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
from common.ids import IdGenerator
from common.model.task import SECOND, Task
from common.protocol.dispatcher import (
    LogCancel,
    LogChunk,
    LogCredit,
    LogEnd,
    LogLine,
    LogRequest,
)
from manager.dispatcher.requests.pending import PendingRequests, Reply

CREDIT = 8
STDERR = 2
LOOKUP_NS = 60 * SECOND  # how long after its first line a client can look up a deleted task
LOOKUPS_MAX = 1000
_INCOMPLETE = "incomplete log stream"


@dataclass
class _NodeLogs:
    """The log lines that one node has to send. Each of its sessions gets a new request for them."""

    node_id: str
    node_name: str
    tasks: dict[str, Task]
    tail: int
    current_id: str  # the task in whose name warnings are sent, as clients may hide earlier ones
    archive_of: str = ""  # see `LogRequest`
    request_id: str = ""
    asked_ns: int = 0  # time of the first attempt to send the request
    # Task id -> mark of its last line that arrived. After a reconnect, the logs of the task
    # continue from there.
    after: dict[str, tuple[int, int]] = field(default_factory=dict)


class _Subscription:
    """One client that reads logs."""

    def __init__(self, request: LogRequest, followed_id: str, clock_ns: Callable[[], int]) -> None:
        self.request = request
        self.followed_id = followed_id
        self.clock_ns = clock_ns
        self.open: list[str] = []  # ids of the open requests
        self.waiting: list[
            _NodeLogs
        ] = []  # requests to send again when their node is connected again
        self.held: list[_NodeLogs] = []  # requests to send when the client has read more chunks
        self.tasks: set[str] = set()
        self.lines: deque[tuple[str, tuple[LogLine, ...]]] = deque()
        self.news = asyncio.Event()

    def push(self, request_id: str, lines: tuple[LogLine, ...]) -> None:
        self.lines.append((request_id, lines))
        self.news.set()

    def warn(self, part: _NodeLogs, text: str) -> None:
        line = LogLine(
            task_id=part.current_id,
            stream=STDERR,
            time_ns=self.clock_ns(),
            data=f"warning: {text}\n".encode(),
        )
        self.push("", (line,))

    def end(self, part: _NodeLogs, warning: str) -> None:
        self.open.remove(part.request_id)
        if warning:
            self.warn(part, f"{_INCOMPLETE}: {warning}")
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

    def __init__(
        self,
        ids: IdGenerator,
        requests: PendingRequests,
        clock_ns: Callable[[], int],
        node_name: Callable[[str], str] = str,
    ) -> None:
        self._node_name = node_name
        self._ids = ids
        self._requests = requests
        self._clock_ns = clock_ns
        self._readers: list[_Subscription] = []
        self._over = False
        self._named: dict[str, tuple[Task, int]] = {}  # by id, with the time of its first line

    # Called for clients

    def recently_logged_task(self, id: str) -> Task | None:
        """Return a task whose first line a client has just got, even if it is deleted by now."""
        task, at_ns = self._named.get(id, (None, 0))
        return task if abs(self._clock_ns() - at_ns) < LOOKUP_NS else None

    async def read(
        self,
        request: LogRequest,
        tasks: Iterable[Task],
        followed_id: str = "",
        archives: Iterable[str] = (),
    ) -> AsyncIterator[LogLine]:
        """Yield log lines of `tasks`, and those of deleted tasks from the nodes `archives`.

        If `request.follow` is true, include tasks that get a node later, if `followed_id` is their
        id or that of their service.

        If a node is not available, there may be a line with a warning. The caller has to close the
        iterator. Raises Unavailable if this manager stops leading.
        """
        reader = _Subscription(request, followed_id, self._clock_ns)
        self._readers.append(reader)
        try:
            self._request_logs(reader, tasks, request.tail, archives)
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
                self._requests.send_follow_up(LogCredit(request_id=request_id))
                held, reader.held = reader.held, []
                for part in held:
                    self._open(reader, part)
        finally:
            self._readers.remove(reader)
            for request_id in reader.open:
                self._requests.cancel(LogCancel(request_id=request_id))

    # Called by the dispatcher

    def on_node_connected(self, node_id: str) -> None:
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
                self._request_logs(reader, (task,), -1)  # -1: all lines, since the task is new

    def _request_logs(
        self, reader: _Subscription, tasks: Iterable[Task], tail: int, archives: Iterable[str] = ()
    ) -> None:
        by_node: dict[str, list[Task]] = {node_id: [] for node_id in archives}
        archive_of = reader.followed_id if by_node else ""
        for task in tasks:
            if task.node_id and task.id not in reader.tasks:
                reader.tasks.add(task.id)
                by_node.setdefault(task.node_id, []).append(task)
        for node_id, own in by_node.items():
            ranks = ((not task.status.state.has_ended, task.created_at, task.id) for task in own)
            current_id = max(ranks)[-1] if own else ""
            by_id = {task.id: task for task in own}
            part = _NodeLogs(node_id, self._node_name(node_id), by_id, tail, current_id, archive_of)
            self._open(reader, part)

    def _open(self, reader: _Subscription, part: _NodeLogs) -> None:
        now_ns = self._clock_ns()
        part.asked_ns = part.asked_ns or now_ns
        if not reader.has_room:
            reader.held.append(part)
            return
        part.request_id = self._ids.new()
        request = msgspec.structs.replace(
            reader.request,
            request_id=part.request_id,
            task_ids=tuple(part.tasks),
            archive_of=part.archive_of,
            tail=part.tail,
            credit=CREDIT,
            after=reader.request.after | part.after,
            late_ns=reader.request.late_ns + max(now_ns - part.asked_ns, 0),
        )
        if self._requests.start_request(
            part.node_id, request, partial(self._take, reader, part), CREDIT
        ):
            reader.open.append(part.request_id)
            return
        text = f"node {part.node_name} is not available"
        if reader.request.follow:
            reader.waiting.append(part)
            text += "; its lines follow when it has reconnected"
        else:
            text = f"{_INCOMPLETE}: {text}"
        if part.tasks:
            reader.warn(part, text)

    def _note_named(self, task: Task) -> None:
        self._named.pop(task.id, None)
        self._named[task.id] = task, self._clock_ns()
        if len(self._named) > LOOKUPS_MAX:
            del self._named[next(iter(self._named))]

    def _take(self, reader: _Subscription, part: _NodeLogs, reply: Reply | None) -> None:
        """Handle a node's reply. Lines of tasks that were not requested are dropped."""
        match reply:
            case LogChunk() if self._requests.spend_credit(part.request_id):
                lines = tuple(line for line in reply.lines if line.task_id in part.tasks)
                for id in {line.task_id for line in lines} - part.after.keys():
                    self._note_named(part.tasks[id])
                archived = tuple(
                    msgspec.structs.replace(line, node_id=part.node_id)
                    for line in reply.lines
                    if part.archive_of and line.task_name and line.task_id not in reader.tasks
                )
                part.after.update({line.task_id: line.mark for line in lines if line.mark})
                reader.push(part.request_id, archived + lines)
            case LogChunk():
                self._requests.cancel(LogCancel(request_id=part.request_id))
                reader.end(part, f"node {part.node_name} sent more lines than allowed")
            case LogEnd():
                self._requests.finish_request(part.request_id)
                reader.end(part, reply.error and f"node {part.node_name}: {reply.error}")
            case None if reader.request.follow:
                reader.end(part, "")
                part.archive_of = ""  # or its lines would come twice
                reader.waiting.append(part)
            case None:
                reader.end(part, f"node {part.node_name} disconnected")
