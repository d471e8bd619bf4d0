"""Runs processes in the containers of tasks (`service exec`), and relays their input and output.

The processes are known only to the current leader. If the leader changes or a node disconnects, the
clients get an error. The processes continue to run, except shells and others on a terminal.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import TypeVar

from msgspec.structs import replace

from common.errors import Conflict, NotFound, Unavailable
from common.ids import Ids
from common.protocol.exec import (
    CREDIT,
    INPUT_CREDIT,
    PIECE,
    ExecCancel,
    ExecCredit,
    ExecEnd,
    ExecInput,
    ExecInputAck,
    ExecOutput,
    ExecRequest,
    ExecResize,
    FromAgentExec,
    ToAgentExec,
)

# While clients are connected to this many running processes, no further process is created.
OPEN_MAX = 256
KEPT = 200  # number of remembered processes that have ended or were never started

Send = Callable[[str, ToAgentExec], bool]


class RemoteExec:
    """One process in the container of a task, with its input, output and exit code."""

    def __init__(self, node_id: str, request: ExecRequest, send: Send) -> None:
        self.node_id = node_id
        self.request = request
        self.exit_code: int | None = None
        self.error = ""
        self.started = False
        self.ended = asyncio.Event()
        self._send = send
        # The agent sends only as much output as it was allowed, so this queue cannot grow without
        # limit.
        self._output: deque[tuple[int, bytes]] = deque()
        self._news = asyncio.Event()
        self._may_send = asyncio.Semaphore(INPUT_CREDIT)
        self._under_way = 0  # number of output messages that the agent may still send
        self._closed = False

    # Called for the client

    def start(self) -> None:
        """Start the process.

        Raises Conflict if it was started before, and Unavailable if its node is not connected.
        """
        if self.started:
            raise Conflict(f"exec {self.request.request_id} has been started already")
        self._under_way = CREDIT
        if not self._tell(self.request):
            raise Unavailable(f"node {self.node_id} is not connected; try again in a moment")
        self.started = True

    async def read(self) -> tuple[int, bytes] | None:
        """Return the next output as (1 for stdout or 2 for stderr, bytes), or None at the end."""
        while not self._output:
            if self.ended.is_set():
                return None
            self._news.clear()
            await self._news.wait()
        piece = self._output.popleft()
        if not self.ended.is_set():
            self._under_way += 1
            self._tell(ExecCredit(request_id=self.request.request_id))
        return piece

    async def write(self, data: bytes) -> None:
        """Write to the standard input of the process. Wait while the process does not read it.

        After the end of the process, the data is discarded.
        """
        for begin in range(0, len(data), PIECE):
            await self._input(data[begin : begin + PIECE])

    async def close_stdin(self) -> None:
        await self._input(b"")

    async def wait(self) -> None:
        """Wait until the process has ended, or the connection to it is lost."""
        await self.ended.wait()

    async def close(self) -> None:
        """Disconnect from the process. It continues to run."""
        if self.started and not self._closed and not self.ended.is_set():
            self._closed = True
            self._tell(ExecCancel(request_id=self.request.request_id))
            self.finish(
                ExecEnd(request_id=self.request.request_id, error="the client has disconnected")
            )

    def resize(self, rows: int, columns: int) -> None:
        if self.started and not self.ended.is_set():
            id = self.request.request_id
            self._tell(ExecResize(request_id=id, rows=rows, columns=columns))

    async def _input(self, data: bytes) -> None:
        if self.ended.is_set():
            return
        await self._may_send.acquire()
        if self.started and not self.ended.is_set():
            self._tell(ExecInput(request_id=self.request.request_id, data=data))

    def _tell(self, message: ToAgentExec) -> bool:
        return self._send(self.node_id, message)

    # Called for messages of the agent

    def output(self, message: ExecOutput) -> None:
        """Store output of the process.

        Raises Conflict if the agent sends more than it was allowed.
        """
        if self._under_way <= 0 or len(message.data) > 4 * PIECE:
            raise Conflict(f"node {self.node_id} sent more output than allowed")
        self._under_way -= 1
        self._output.append((message.stream, message.data))
        self._news.set()

    def taken(self) -> None:
        self._may_send.release()

    def finish(self, end: ExecEnd) -> None:
        """Record the end of the process, or of the connection to it."""
        self.exit_code, self.error = end.exit_code, end.error
        self.ended.set()
        self._news.set()
        self._may_send.release()  # wake up a client that waits to write


R = TypeVar("R", bound=RemoteExec)


class ExecRelay:
    """All processes that clients run in tasks through this leader."""

    def __init__(self, ids: Ids, send: Send) -> None:
        """`send` sends a message to the agent of a node.

        It returns False if the agent is not connected.
        """
        self._ids = ids
        self._send = send
        self._execs: dict[str, RemoteExec] = {}

    def create(self, node_id: str, request: ExecRequest) -> RemoteExec:
        """Create a process with a new id, without starting it.

        Raises Unavailable if too many processes are running.
        """
        return self.add(RemoteExec, node_id, request)

    def add(self, kind: type[R], node_id: str, request: ExecRequest) -> R:
        """Like `create`, for a special kind of process."""
        self._drop_old()
        open_ones = (e for e in self._execs.values() if e.started and not e.ended.is_set())
        if sum(1 for _ in open_ones) >= OPEN_MAX:
            raise Unavailable(f"{OPEN_MAX} exec processes are running already; end some first")
        id = self._ids.hex(64)
        entry = kind(node_id, replace(request, request_id=id), self._send)
        self._execs[id] = entry
        return entry

    def find(self, id: str) -> RemoteExec:
        """Return the process with this id. Raises NotFound if this leader does not know the id."""
        if id not in self._execs:
            raise NotFound(
                f"no such exec: {id[:64]}; if the leader has changed, start the command again"
            )
        return self._execs[id]

    def take(self, node_id: str, message: FromAgentExec) -> None:
        """Handle a message of an agent. Messages about unknown or ended processes are ignored."""
        entry = self._execs.get(message.request_id)
        if entry is None or entry.node_id != node_id or entry.ended.is_set():
            return
        match message:
            case ExecInputAck():
                entry.taken()
            case ExecEnd():
                entry.finish(message)
            case ExecOutput():
                try:
                    entry.output(message)
                except Conflict as error:
                    self._send(node_id, ExecCancel(request_id=message.request_id))
                    entry.finish(ExecEnd(request_id=message.request_id, error=str(error)))

    def disconnected(self, node_id: str) -> None:
        """End the connection to all processes of a node whose session has ended."""
        for id, entry in self._execs.items():
            if entry.node_id == node_id and entry.started and not entry.ended.is_set():
                error = (
                    f"the connection to node {node_id} is lost; the process may still be running"
                )
                entry.finish(ExecEnd(request_id=id, error=error))

    def _drop_old(self) -> None:
        """Forget processes that have ended or were never started, except for the newest KEPT."""
        done = [id for id, each in self._execs.items() if each.ended.is_set() or not each.started]
        for id in done[:-KEPT]:
            del self._execs[id]
