"""Treats the callbacks of one daemon as a process, which can be stopped, continued and killed.

Each callback of asyncio inherits the context of the code that has scheduled it. So a variable of
that context says which daemon it belongs to.
"""

import asyncio
import contextlib
import contextvars
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from tests.support.cluster.machine import Machine

CURRENT: contextvars.ContextVar["DaemonProcess"] = contextvars.ContextVar("daemon_process")
_run_handle = asyncio.Handle._run


class DaemonProcess:
    def __init__(self, machine: "Machine") -> None:
        self.machine = machine
        self.is_stopped = False
        self.has_ended = False
        self.open_files = contextlib.ExitStack()  # what the kernel closes when the process ends
        self._context = contextvars.Context()
        self._context.run(CURRENT.set, self)
        self._held: list[asyncio.Handle] = []
        self._tasks: dict[asyncio.Task[Any], None] = {}

    def new_context(self) -> contextvars.Context:
        return self._context.copy()

    def stop(self) -> None:
        """Act as SIGSTOP."""
        self.is_stopped = True

    def resume(self) -> None:
        """Act as SIGCONT."""
        self.is_stopped = False
        loop: Any = asyncio.get_running_loop()
        loop._ready.extend(self._held)
        self._held.clear()

    def kill(self) -> None:
        """Act as SIGKILL. A cancellation would not do, because it lets the daemon clean up."""
        self.stop()
        self.has_ended = True
        self.open_files.close()

    async def reap(self) -> None:
        """Unwind the tasks of a killed daemon. They change its files, so this comes last."""
        self.resume()
        while self._tasks:
            tasks = list(self._tasks)
            for task in tasks:
                task.add_done_callback(lambda ended: ended.cancelled() or ended.exception())
                task.cancel()
            await asyncio.wait(tasks, timeout=5)
        self.open_files.close()


def current_machine() -> "Machine":
    return CURRENT.get().machine


def create_task(loop: asyncio.AbstractEventLoop, work: Any, **options: Any) -> asyncio.Task[Any]:
    """Serve as the loop's task factory, which notes the tasks of each daemon."""
    task = asyncio.Task(work, loop=loop, **options)
    context = options.get("context")
    process = CURRENT.get(None) if context is None else context.get(CURRENT)
    if process is not None:
        process._tasks[task] = None
        task.add_done_callback(process._tasks.pop)
    return task


def run_unless_stopped(handle: Any) -> None:
    """Take the place of `asyncio.Handle._run`."""
    process = handle._context.get(CURRENT)
    if process is None or not process.is_stopped:
        _run_handle(handle)
        return
    process._held.append(handle)
    # A descriptor that stays ready would keep the clock from moving.
    selector = handle._loop._selector
    for key in list(selector.get_map().values()):
        if handle in key.data:
            selector.unregister(key.fd)
            arguments = key.fd, key.events, key.data
            process._held.insert(0, asyncio.Handle(selector.register, arguments, handle._loop))
