"""Gives clients a container's output and input: its log, attached stdio and terminal size."""

import socket
from collections.abc import AsyncIterator
from functools import partial

from common.errors import Conflict, NotSupported
from common.waiting import at_most
from worker.engine.container_table import ContainerTable
from worker.engine.events import EventBus
from worker.engine.logs import driver_options
from worker.engine.logs.container_logs import (
    ALL,
    Batches,
    ContainerLogs,
    LogLine,
    LogQuery,
    flatten_batches,
)
from worker.engine.model.container import Container
from worker.engine.stdio import AttachedStdio, NullStdio
from worker.runtime.shim_client import ShimClient, ShimError

# After a container's last output, wait at most this many seconds until its end is recorded.
_END_S = 2.0


class ContainerStreams:
    """Serves `docker logs` and `docker attach`. `ref` is a container's id or name."""

    def __init__(
        self, *, containers: ContainerTable, shim: ShimClient, events: EventBus, logs: ContainerLogs
    ) -> None:
        self._containers = containers
        self._shim = shim
        self._events = events
        self._logs = logs

    @property
    def shim_disconnect_count(self) -> int:
        """How often the shim was lost, which cuts off the output of all attached clients."""
        return self._shim.losses

    def logs(self, ref: str, query: LogQuery = ALL) -> AsyncIterator[LogLine]:
        """Yield the log lines of a container. Close the generator with `contextlib.aclosing`."""
        return flatten_batches(self.log_batches(ref, query))

    def log_batches(self, ref: str, query: LogQuery = ALL) -> Batches:
        """Yield the log lines of a container in batches. For long logs, `logs` is much slower."""
        container = self._containers.find(ref)
        if not driver_options.supports_reading(container.host_config.log_config):
            raise NotSupported("configured logging driver does not support reading")
        return self._logs.read_batches(container, query)

    async def attach(
        self,
        ref: str,
        stdin: bool = False,
        stdout: bool = True,
        stderr: bool = True,
        logs: bool = False,
        stream: bool = True,
    ) -> AttachedStdio | NullStdio:
        """Connect to stdin and the output of a container. This is also possible before its start.

        The output ends when the container ends.
        """
        container = self._containers.find(ref)
        if container.state == "paused":
            raise Conflict(f"container {container.name} is paused, unpause it first")
        before: tuple[tuple[int, bytes], ...] = ()
        if logs:
            lines = flatten_batches(
                self._logs.read_batches(container, LogQuery(stdout=stdout, stderr=stderr))
            )
            before = tuple([(line.stream, line.data) async for line in lines])
        if not stream:
            return NullStdio(before)
        streams = [n for n, wanted in ((1, stdout), (2, stderr)) if wanted]
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        try:
            with theirs:
                await self._shim.request(
                    "attach",
                    (theirs.fileno(),),
                    container=container.id,
                    streams=streams,
                    stdin=stdin and container.config.open_stdin,
                )
        except BaseException:
            ours.close()
            raise
        self._events.publish_container_event(container, "attach")
        return AttachedStdio(ours, before, partial(self._end_recorded, container, container.exits))

    async def _end_recorded(self, container: Container, seen: int) -> None:
        """Wait until the end of a container is recorded, and its networks can be removed.

        This is for clients that ask for the exit code right after the output has ended. The output
        also ends if the shim is lost. So wait for `_END_S` seconds at most.
        """
        async with at_most(_END_S):
            await container.wait_until(lambda c: c.exits > seen or c.removed)
            async with container.lock:
                pass

    async def resize(self, ref: str, rows: int, columns: int) -> None:
        container = self._containers.find(ref)
        if not container.has_process:
            raise Conflict(f"container {container.name} is not running")
        try:
            await self._shim.request("resize", container=container.id, rows=rows, columns=columns)
        except ShimError:  # the container has just ended
            return
