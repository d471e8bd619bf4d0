"""Connects the client of a run (`stack run`) to its container, before the container starts.

So no output is lost. A run without a client never starts, not even after a reboot.
"""

import asyncio
import contextlib
from typing import TYPE_CHECKING

from msgspec.structs import replace

from common.errors import Conflict, ShoalError, describe_error
from common.model.container import ContainerCreate
from common.model.extension_labels import RUN_OF
from common.model.task import Task
from common.protocol.exec import ExecRequest
from common.protocol.timeouts import WORK_S
from worker.agent.exec_runner import ExecStartFailed, Process
from worker.engine.stdio import AttachedStdio, NullStdio

if TYPE_CHECKING:
    from worker.engine.engine import Engine

CLIENT_S = 60.0  # how long a task waits for its client, which may first have to log in by ssh
_SERVICE = "com.docker.swarm.service.name"
_NOT_EXECUTABLE = (126, 127)
_NO_CLIENT = "the client of `stack run` is not connected"


class OneOffRunClients:
    """The clients that wait for the start of their tasks. Other tasks pass through unchanged."""

    def __init__(self, engine: "Engine") -> None:
        self._engine = engine
        self._waiting: dict[str, _Run] = {}  # by task id
        self._arrived = asyncio.Event()

    async def connect(self, request: ExecRequest) -> Process:
        """Return the process of a task at once. Its output begins with the task's start."""
        run = self._waiting[request.task_id] = _Run(self._engine, request, self._waiting)
        self._arrived.set()
        return run

    async def wait_for_client(self, task: Task) -> None:
        """Wait until the task has its client. Raises Conflict if none comes."""
        try:
            async with asyncio.timeout(CLIENT_S):
                while _is_run(task) and task.id not in self._waiting:
                    self._arrived.clear()
                    await self._arrived.wait()
        except TimeoutError:
            raise Conflict(_NO_CLIENT) from None

    def with_client_stdio(self, task: Task, body: ContainerCreate) -> ContainerCreate:
        """Return `body` with the size of the client's terminal, and an input that can end."""
        if (run := self._waiting.get(task.id)) is None:
            return body
        host = replace(body.host_config, console_size=run.size or (0, 0))
        return replace(body, stdin_once=True, host_config=host)

    async def start_container(self, task: Task, container: str) -> None:
        """Start the task's container. Raises the engine's errors, and Conflict without a client."""
        if not _is_run(task):
            await self._engine.start(container)
        elif (run := self._waiting.pop(task.id, None)) is not None:
            await run.start(container, task.service_annotations.labels[RUN_OF])
        else:
            raise Conflict(_NO_CLIENT)


def _is_run(task: Task) -> bool:
    return RUN_OF in task.service_annotations.labels


def _check_not_twice(engine: "Engine", container: str, service: str) -> None:
    """Raise Conflict if `container` has the command and the files of a task of `service`.

    Managers check that, too, but they do not know the command of an image.
    """
    own = engine.find(container).record
    written = {m.name or m.source for m in own.mounts if not m.read_only and m.type != "tmpfs"}
    for other in (one.record for one in engine.list(all=True) if one.task_id and one.has_process):
        is_of_service = (other.config.labels or {}).get(_SERVICE) == service
        if is_of_service and (other.path, other.args) == (own.path, own.args):
            for name in sorted(written & {mount.name or mount.source for mount in other.mounts}):
                raise Conflict(
                    f"this would start the server of {service} a second time on {name}, which can "
                    "destroy its data. Give another command, such as a client"
                )


class _Run:
    """The main process of a container, as a `Process` (exec_runner.py)."""

    def __init__(self, engine: "Engine", request: ExecRequest, waiting: dict[str, "_Run"]) -> None:
        self.size = request.size
        self._engine = engine
        self._task_id = request.task_id
        self._waiting = waiting
        self._container = ""
        self._stdio: AttachedStdio | NullStdio = NullStdio(())
        self._error = ""  # why the container has not started
        self._is_closed = False
        self._is_announced = False
        self._starts = asyncio.Event()
        self._started = asyncio.Event()  # also set if the start has failed

    async def start(self, container: str, service: str) -> None:
        self._container, self._error = container, "the container was not started"
        self._starts.set()
        try:
            _check_not_twice(self._engine, container, service)
            self._stdio = await self._engine.streams.attach(container, stdin=True)
            if self._is_closed:
                raise Conflict(_NO_CLIENT)
            await self._engine.start(container)
            self._error = ""
        except (ShoalError, OSError) as error:
            self._error = describe_error(error)
            # Not Unavailable, after which the task would try again: the client has its answer.
            raise Conflict(self._error) from error
        finally:
            self._started.set()
            if self._error:
                await self._stdio.close()

    async def read(self) -> tuple[int, bytes] | None:
        if not self._is_announced:
            await self._starts.wait()
            self._is_announced = True
            return 1, b""
        await self._started.wait()
        return None if self._error else await self._stdio.read()

    async def write(self, data: bytes) -> None:
        await self._started.wait()
        await self._stdio.write(data)

    async def close_stdin(self) -> None:
        await self._started.wait()
        await self._stdio.close_stdin()

    async def close(self) -> None:
        self._is_closed = True
        self._waiting.pop(self._task_id, None)
        await self._stdio.close()

    async def resize(self, rows: int, columns: int) -> None:
        await self._started.wait()
        with contextlib.suppress(ShoalError, OSError):  # the container has ended
            await self._engine.streams.resize(self._container, rows, columns)

    async def exit_code(self) -> int | None:
        if self._error:
            code = self._engine.find(self._container).exit_code
            raise (
                ExecStartFailed(self._error, code)
                if code in _NOT_EXECUTABLE
                else Conflict(self._error)
            )
        try:
            async with asyncio.timeout(WORK_S):
                return await self._engine.wait(self._container)
        except TimeoutError:  # it still runs after the end of its output, so its shim was lost
            raise Conflict("the node has lost the command's output, so it is stopped") from None
