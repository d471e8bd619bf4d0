"""Connects the daemon to the shim, and starts a shim if there is none.

The shim is the process that starts containers and outlives the daemon. A running shim may have
other code than the installed one. If this code is not of a later release, the shim changes to the
installed code when the daemon connects. If that fails, a new shim replaces the old one as soon as
no container runs. `shim_states.py` has the protocol and its states.
"""

import asyncio
import contextlib
import logging
import os
import select
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from common import legacy_messages
from common.errors import ShoalError, Unavailable
from common.reason_codes import Reason
from common.waiting import at_most
from worker.runtime import ipc, shim_version
from worker.runtime import syscalls as sc
from worker.runtime.shim_states import (
    SENDING,
    WAITING,
    ConnectionEvent,
    ConnectionState,
    next_transition,
)

_SHIM = Path(__file__).with_name("shim") / "run.py"
# Timeout in seconds for the start of a shim process, which is slow while the machine boots.
_START_S = 60.0
_REQUEST_S = 30.0
_OPEN_ATTEMPTS = 3
_AT_ONCE = 64  # read at most this many messages before the event loop does other work
# Wait this many seconds until a shim process without containers exits. If it does not exit, it is
# used again.
_END_S = 5.0
_GONE = "the container shim is gone; it is being started again"
_log = logging.getLogger(__name__)


class ShimError(ShoalError):
    """Raised if the shim process reports an error.

    If a process could not be started, `code` is its exit code: 126, 127 or 128.
    """

    def __init__(self, message: str, code: int = 0) -> None:
        # A shim may be of an earlier release, so it sends no reason codes.
        reason = legacy_messages.task_reason("", message)
        super().__init__(message, reason=Reason.BAD_COMMAND if code in (126, 127) else reason)
        self.code = code


class ShimClient:
    """A connection to the shim.

    `on_event` is called for each event, in order. `on_lost` is called when the connection to the
    shim process is lost.
    """

    def __init__(
        self,
        run_dir: Path,
        containers: Path,
        cgroup_root: Path,
        on_event: Callable[[dict[str, Any]], None],
        on_lost: Callable[[], None],
        open_files: int = 0,
    ) -> None:
        """Prepare a connection; `open` connects.

        `open_files` is the soft limit of open files in containers. 0 means the same limit as for
        this process.
        """
        self._run_dir = run_dir
        self._containers = containers
        self._cgroup_root = cgroup_root
        self._on_event = on_event
        self._on_lost = on_lost
        self._open_files = open_files
        self._connection: socket.socket | None = None
        self._pending: dict[int, asyncio.Future[dict[str, Any]]] = {}
        self._number = 0
        # Set when the shim process accepts messages again, or when it is lost.
        self._writable = asyncio.Event()
        self._state = ConnectionState.DOWN
        self._changed = asyncio.Event()  # set when the state changes, or a request ends
        self.shim_pid = 0
        self.losses = 0
        # Version of the installed code for shims. If it is unknown (""), no shim is renewed.
        self._code = ""
        # Whether `_replace` has to check again for running containers.
        self._must_check = False
        self._replacing: asyncio.Task[None] | None = None
        self._requests = 0  # number of requests that wait or are in progress
        # Containers to which clients have attached. The next request `start` or `forget` for a
        # container removes it from this set.
        self._attached_early: set[str] = set()
        self._is_busy = False  # whether the shim has listed a running container while CHECKING

    @property
    def connected(self) -> bool:
        """Whether requests are served, now or after the shim's replacement."""
        return self._state in (*SENDING, *WAITING)

    def _on(self, event: ConnectionEvent) -> None:
        """Change the state. Nothing else does."""
        self._state, is_loss = next_transition(self._state, event)
        self._changed.set()
        if is_loss:
            self.losses += 1
            self._on_lost()

    async def _until(self, is_true: Callable[[], bool]) -> None:
        while not is_true():
            self._changed.clear()
            await self._changed.wait()

    async def open(self) -> None:
        """Connect to the shim process, and start one if none listens. Raises Unavailable.

        If possible, a shim with older code changes to the installed code.
        """
        await self._until(lambda: self._state not in (ConnectionState.OPENING, *WAITING))
        self._on(ConnectionEvent.OPEN)
        await self._open()
        self._replace_soon()

    async def _open(self) -> None:
        try:
            self._on(await self._meet_in_attempts())
        except BaseException:
            if self._connection is not None:
                self._disconnect()
            self._on(ConnectionEvent.FAILED)
            raise

    async def _meet_in_attempts(self) -> ConnectionEvent:
        for _ in range(_OPEN_ATTEMPTS - 1):
            # Try again after an error, because a shim process without containers may just be
            # exiting.
            with contextlib.suppress(Unavailable):
                return await self._meet()
        return await self._meet()

    async def _meet(self) -> ConnectionEvent:
        hello = await self._greet()
        plan = shim_version.choose_upgrade_action(hello.get("code"), self._code)
        if plan is shim_version.UpgradeAction.RENEW and await self._renew():
            hello = await self._greet()
            plan = shim_version.choose_upgrade_action(hello.get("code"), self._code)
            _log.info("the container shim now runs the installed code: %s", hello.get("code"))
        if self._connection is None:
            raise Unavailable("the container shim ended right after its start; try again")
        self.shim_pid = hello["pid"]
        return (
            ConnectionEvent.CURRENT
            if plan is shim_version.UpgradeAction.KEEP
            else ConnectionEvent.OLD
        )

    async def _greet(self) -> dict[str, Any]:
        """Connect to the shim process, and return its description of itself.

        If no shim process listens, one is started.
        """
        if self._connection is not None:  # the shim process serves only the newest connection
            self._disconnect()
        loop = asyncio.get_running_loop()
        connecting = loop.run_in_executor(None, self._connect)
        try:
            self._connection = await asyncio.shield(connecting)
        except (OSError, subprocess.SubprocessError) as error:
            raise Unavailable(f"cannot start the container shim: {error}") from error
        except asyncio.CancelledError:
            connecting.add_done_callback(_close_result)
            raise
        loop.add_reader(self._connection, self._on_readable)
        return await self._ask("hello")

    async def _renew(self) -> bool:
        """Make the shim process continue with the installed code.

        Return True if the connection has closed. The shim process then runs the installed code,
        or has ended.
        """
        binary = _interpreter()
        program = [sys.executable, "-I", "-S", str(_SHIM), self._code]
        reason = "it did not say why"
        try:
            await self._ask("renew", (binary,), program=program)
        except (ShimError, Unavailable) as error:
            if self._connection is None:
                return True
            reason = str(error)
        finally:
            os.close(binary)
        _log.warning(
            "the container shim continues with its earlier code until no container runs: %s", reason
        )
        return False

    def _replace_soon(self) -> None:
        """Begin to replace an outdated shim process, if no container runs.

        Call this again after the end of each container.
        """
        self._must_check = self._state in (ConnectionState.OUTDATED, *WAITING)
        if self._must_check and (self._replacing is None or self._replacing.done()):
            self._replacing = asyncio.get_running_loop().create_task(self._replace())

    async def _replace(self) -> None:
        while self._must_check:  # another container may have ended during the last attempt
            self._must_check = False
            await self._until(lambda: not self._requests)
            if self._state is ConnectionState.OUTDATED and not self._attached_early:
                try:
                    await self._replace_if_empty()
                except (ShimError, Unavailable) as error:
                    _log.warning("cannot replace the container shim: %s", error)

    async def _replace_if_empty(self) -> None:
        self._on(ConnectionEvent.QUIET)
        self._is_busy, found = False, ConnectionEvent.BUSY
        try:
            await self._ask("list")
            found = ConnectionEvent.BUSY if self._is_busy else ConnectionEvent.EMPTY
        finally:
            # In another state, the shim was lost, perhaps after its answer.
            if self._state is ConnectionState.CHECKING:
                self._on(found)
        if self._state is ConnectionState.REPLACING:
            await self._end_shim()
            await self._open()

    async def _end_shim(self) -> None:
        """Ask the shim process to exit, and wait for that, but at most `_END_S` seconds."""
        connection = self._connection
        with contextlib.suppress(Unavailable, ShimError):  # it may exit without an answer
            await self._ask("bye")
        async with at_most(_END_S):
            while self._connection is connection:
                self._writable.clear()
                await self._writable.wait()
        if self._connection is not None:
            self._disconnect()

    def _connect(self) -> socket.socket:
        self._run_dir.mkdir(parents=True, exist_ok=True)
        self._containers.mkdir(parents=True, exist_ok=True)
        # Files of the code may be missing during an installation. Ignore this, because a shim
        # process may still run.
        with contextlib.suppress(OSError):
            self._code = shim_version.installed_version()
        for _ in range(3):
            with contextlib.suppress(FileNotFoundError, ConnectionRefusedError):
                return ipc.connect(str(self._run_dir), ipc.SOCKET)
            self._spawn()
        return ipc.connect(str(self._run_dir), ipc.SOCKET)

    def _spawn(self) -> None:
        """Start a shim process, if possible with a read-only copy of the Python interpreter.

        A container could reach the interpreter's file through /proc, but cannot write to this copy
        (CVE-2019-5736).
        """
        ready, theirs = os.pipe()
        binary = sc.open_on_read_only_mount(os.path.realpath(sys.executable))
        arguments = [sys.executable, "-I", "-S", str(_SHIM)]
        arguments += [str(self._run_dir), str(self._containers), str(theirs)]
        arguments += [str(self._cgroup_root), str(self._open_files), self._code]
        try:
            with open(self._run_dir / "keeper.log", "ab") as log:
                process = subprocess.Popen(
                    arguments,
                    executable=sys.executable if binary < 0 else f"/proc/self/fd/{binary}",
                    pass_fds=(theirs,) if binary < 0 else (theirs, binary),
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    cwd="/",
                    env={"PATH": os.environ.get("PATH", os.defpath), "LC_ALL": "C.UTF-8"},
                    start_new_session=True,
                )
            os.close(theirs)
            theirs = -1
            self._await_ready(process, ready)
        finally:
            for fd in (ready, theirs, binary):
                if fd >= 0:
                    os.close(fd)

    def _await_ready(self, process: "subprocess.Popen[bytes]", ready: int) -> None:
        answered = select.poll()
        answered.register(ready)
        in_time = bool(answered.poll(_START_S * 1000))
        process.kill()  # this process has ended or hangs; the shim process itself is its child
        process.wait()
        if not in_time:
            raise OSError(f"it was not ready after {_START_S:g} s")
        answer = os.read(ready, 1000)
        if answer != b"ready" and b"another keeper" not in answer:
            text = (
                answer.decode(errors="replace") or "it ended; see keeper.log in the run directory"
            )
            raise OSError(text)

    async def request(
        self, op: str, fds: tuple[int, ...] = (), timeout: float = _REQUEST_S, **fields: Any
    ) -> dict[str, Any]:
        """Send a request, and return the answer. Raises ShimError, Unavailable.

        The caller closes the descriptors `fds`.
        """
        self._requests += 1
        try:
            await self._until(lambda: self._state not in WAITING)
            if self._state not in SENDING:
                raise Unavailable(_GONE)
            if op == "attach":
                self._attached_early.add(fields["container"])
            return await self._ask(op, fds, timeout, **fields)
        finally:
            if op in ("start", "forget") and fields.get("container") in self._attached_early:
                self._attached_early.remove(fields["container"])
                self._replace_soon()  # the client may have prevented the last replacement
            self._requests -= 1
            self._changed.set()

    async def _ask(
        self, op: str, fds: tuple[int, ...] = (), timeout: float = _REQUEST_S, **fields: Any
    ) -> dict[str, Any]:
        if self._connection is None:
            raise Unavailable(_GONE)
        self._number += 1
        number = self._number
        try:
            async with asyncio.timeout(timeout):
                await self._send({"op": op, "n": number, **fields}, fds)
                # Create the future only now. If the message could not be sent, nothing would handle
                # the future's error.
                self._pending[number] = asyncio.get_running_loop().create_future()
                return await self._pending[number]
        except TimeoutError:
            raise Unavailable(f"the container shim did not answer {op} in {timeout:g} s") from None
        finally:
            self._pending.pop(number, None)

    async def _send(self, message: dict[str, Any], fds: tuple[int, ...]) -> None:
        while True:
            if self._connection is None:
                raise Unavailable(_GONE)
            try:
                ipc.send(self._connection, message, fds)
            except ValueError as error:
                raise ShimError(f"the request is too long: {error}") from error
            except BlockingIOError:
                self._writable.clear()
                loop = asyncio.get_running_loop()
                loop.add_writer(self._connection, self._on_writable)
                await self._writable.wait()
            except OSError:
                self._lose()
            else:
                return

    def _on_writable(self) -> None:
        assert self._connection is not None
        asyncio.get_running_loop().remove_writer(self._connection)
        self._writable.set()

    def _on_readable(self) -> None:
        for _ in range(_AT_ONCE):
            if self._connection is None:
                return
            try:
                message, fds = ipc.receive(self._connection)
            except BlockingIOError:
                return
            except (EOFError, OSError):
                self._lose()
                return
            for fd in fds:
                os.close(fd)
            self._take(message)

    def _take(self, message: dict[str, Any]) -> None:
        if "event" in message and "n" not in message:
            self._handle_event(message)
            return
        future = self._pending.get(message.get("n", 0))
        if future is None or future.done():
            return
        if "ok" in message:
            future.set_result(message["ok"])
        else:
            text = message.get("error", "the container shim gave no reason")
            future.set_exception(ShimError(text, message.get("code", 0)))

    def _handle_event(self, event: dict[str, Any]) -> None:
        if self._state is ConnectionState.CHECKING and event["event"] == "container":
            self._is_busy |= event["running"]
            return
        self._on_event(event)
        if event["event"] == "exit":
            self._replace_soon()

    def _lose(self) -> None:
        if self._connection is None:
            return
        self._disconnect()
        self._attached_early.clear()
        self._on(ConnectionEvent.LOST)

    def _disconnect(self) -> None:
        assert self._connection is not None
        asyncio.get_running_loop().remove_reader(self._connection)
        self._on_writable()  # wake waiting senders, which then see that the shim process is lost
        self._connection.close()
        self._connection = None
        for future in self._pending.values():
            if not future.done():
                future.set_exception(Unavailable("the container shim ended; try again"))

    async def close(self) -> None:
        """Close the connection. The shim process continues as long as a container runs."""
        self._on(ConnectionEvent.CLOSE)
        if self._replacing is not None:
            self._replacing.cancel()
            await asyncio.wait([self._replacing])
        if self._connection is None:
            return
        with contextlib.suppress(Unavailable, ShimError):
            await self._ask("bye", timeout=2.0)
        if self._connection is not None:
            self._disconnect()


def _interpreter() -> int:
    """Return a descriptor of the Python interpreter, read-only if possible.

    See `ShimClient._spawn`.
    """
    path = os.path.realpath(sys.executable)
    copy = sc.open_on_read_only_mount(path)
    return copy if copy >= 0 else os.open(path, os.O_RDONLY | os.O_CLOEXEC)


def _close_result(connecting: "asyncio.Future[socket.socket]") -> None:
    """Close a connection that was made after its caller was cancelled."""
    if not connecting.cancelled() and connecting.exception() is None:
        connecting.result().close()
