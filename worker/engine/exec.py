"""Runs additional processes in containers, for `docker exec` and health checks."""

import asyncio
import contextlib
import os
import socket
from typing import Any

import msgspec

from common import linux_calls
from common.asyncio_tasks import read_in_thread
from common.errors import Conflict, Invalid, NotFound
from common.fd_ready import wait_fd_ready
from common.ids import IdGenerator
from common.model.base import Model
from worker.engine.config import container_settings, oci_spec
from worker.engine.events import EventBus
from worker.engine.freezer import Freezer
from worker.engine.model.container import Container
from worker.engine.oci_bundle import BundleBuilder
from worker.engine.stdio import ExecStdio
from worker.runtime import state_file
from worker.runtime.shim_client import ShimClient, ShimError

_KEPT = 200  # number of ended processes that can still be inspected
# Exit codes as in Docker: the program was not found, or there was another error.
_NOT_FOUND, _NOT_STARTED = 127, 126
_UNKNOWN = 255  # exit code if the kernel does not tell it, as before Linux 6.15
# While the machine's init process reaps an orphan, neither /proc nor its pidfd has its exit code.
_ATTEMPTS, _AGAIN_S = 40, 0.05
_f = msgspec.field


class ExecConfig(Model, frozen=True, kw_only=True):
    """The body of `POST /containers/{id}/exec`."""

    attach_stdin: bool = False
    attach_stdout: bool = False
    attach_stderr: bool = False
    detach_keys: str = ""
    tty: bool = _f(default=False, name="Tty")
    env: tuple[str, ...] | None = None
    cmd: tuple[str, ...] | None = None
    privileged: bool = False
    user: str = ""
    working_dir: str = ""
    console_size: tuple[int, int] | None = None
    detach: bool = False
    container: str = ""  # ignored; some clients repeat the container's id here


class ExecFailed(Invalid):
    """Raised if the process of an exec cannot start. The exec then has exit code 126 or 127."""


class Exec:
    """An additional process in a container, as for `docker exec`."""

    def __init__(self, exec_id: str, container: Container, config: ExecConfig) -> None:
        self.id = exec_id
        self.container = container
        self.config = config
        self.pid = 0
        self.exit_code: int | None = None
        self.running = False
        self.pipes: ExecStdio | None = None
        self.ended = asyncio.Event()


class ExecManager:
    def __init__(
        self,
        *,
        ids: IdGenerator,
        shim: ShimClient,
        events: EventBus,
        freezer: Freezer,
        bundles: BundleBuilder,
    ) -> None:
        self._ids = ids
        self._shim = shim
        self._events = events
        self._freezer = freezer
        self._bundles = bundles
        self._execs: dict[str, Exec] = {}

    def create(self, container: Container, config: ExecConfig, visible: bool = True) -> str:
        """Prepare a process for `start`, and return the id of the exec.

        Raises Conflict if the container is paused or does not run, and Invalid if `config` has no
        command.
        """
        if container.state == "paused":
            raise Conflict(f"container {container.name} is paused, unpause it first")
        if container.state != "running":
            raise Conflict(f"container {container.id} is not running")
        if not config.cmd:
            raise Invalid("No exec command specified")
        self._drop_old()
        entry = Exec(self._ids.new_hex(64), container, config)
        self._execs[entry.id] = entry
        if visible:
            container.exec_ids.append(entry.id)
            self._publish(entry, "exec_create")
        return entry.id

    def _drop_old(self) -> None:
        done = [e for e in self._execs.values() if e.ended.is_set()]
        for entry in done[:-_KEPT]:
            del self._execs[entry.id]

    def find(self, exec_id: str) -> Exec:
        if exec_id not in self._execs:
            raise NotFound(f"No such exec instance: {exec_id}")
        return self._execs[exec_id]

    async def wait(self, exec_id: str) -> None:
        """Wait until the process `exec_id` has ended and its exit code is known."""
        await self.find(exec_id).ended.wait()

    async def start(
        self, exec_id: str, tty: bool = False, detach: bool = False
    ) -> ExecStdio | None:
        """Start the process. Return its stdio, or None with `detach`.

        Raises NotFound, Conflict, Unavailable, and Invalid if the command cannot be executed.
        """
        entry = self.find(exec_id)
        await self._freezer.wait_for_backup(entry.container)
        if entry.running or entry.ended.is_set():
            raise Conflict(f"exec {exec_id} has been started already")
        if entry.container.state != "running":
            raise Conflict(f"container {entry.container.id} is not running")
        entry.running = True
        # Publish the event first, because a short process may end before `_ask` returns.
        if exec_id in entry.container.exec_ids:  # health checks publish no events
            self._publish(entry, "exec_start")
        try:
            if entry.config.tty:
                entry.pipes = await self._start_terminal(entry)
            else:
                entry.pipes = await self._start_pipes(entry, detach)
        except ShimError as error:
            self._failed(entry, _NOT_FOUND if error.code == _NOT_FOUND else _NOT_STARTED)
            raise ExecFailed(f"exec failed: {error}") from error
        except BaseException:
            self._failed(entry, _NOT_STARTED)
            raise
        if entry.ended.is_set():
            entry.pipes.on_exit()
        if detach and entry.pipes is not None:
            await entry.pipes.close()
            return None
        return entry.pipes

    def _failed(self, entry: Exec, code: int) -> None:
        entry.running, entry.exit_code = False, code
        entry.ended.set()
        _unlist(entry)

    async def _start_pipes(self, entry: Exec, detach: bool) -> ExecStdio:
        config = entry.config
        null = os.open("/dev/null", os.O_RDWR | os.O_CLOEXEC)
        theirs, ours, outputs = [], [], {}
        stdin = -1
        try:
            if config.attach_stdin and not detach:
                reading, stdin = os.pipe()
                theirs.append(reading)
                ours.append(stdin)
            else:
                theirs.append(os.dup(null))
            for stream, wanted in ((1, config.attach_stdout), (2, config.attach_stderr)):
                if wanted and not detach:
                    output, writing = os.pipe()
                    theirs.append(writing)
                    ours.append(output)
                    outputs[output] = stream
                else:
                    theirs.append(os.dup(null))
            await self._ask(entry, tuple(theirs))
        except BaseException:
            for fd in ours:
                os.close(fd)
            raise
        finally:
            for fd in (null, *theirs):
                os.close(fd)
        return ExecStdio(outputs, stdin)

    async def _start_terminal(self, entry: Exec) -> ExecStdio:
        """Start the process on a terminal, and return the terminal.

        The shim opens a terminal in the container's own /dev/pts, and sends back the master end.
        """
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with ours:
            with theirs:
                await self._ask(entry, (theirs.fileno(),))
            _, fds, _, _ = socket.recv_fds(ours, 16, 1)
        master = fds[0]
        return ExecStdio({master: 1}, master if entry.config.attach_stdin else -1)

    async def _ask(self, entry: Exec, fds: tuple[int, ...]) -> None:
        container, config = entry.container, entry.config
        process = self._process(entry)
        own = msgspec.structs.replace(container.config, user=config.user or container.config.user)
        # Call `seccomp` in a thread, because it may write the filter to a file.
        seccomp = await read_in_thread(
            self._bundles.seccomp_filter_path, container, config.privileged
        )
        if self._bundles.apparmor.enabled:
            await read_in_thread(self._bundles.apparmor.reload_if_missing)
        answer = await self._shim.request(
            "exec",
            fds,
            container=container.id,
            exec=entry.id,
            process=process,
            notes=oci_spec.security_annotations(
                own, container.host_config, seccomp, self._bundles.userns_annotation(container)
            ),
        )
        entry.pid = answer["pid"]

    def _process(self, entry: Exec) -> dict[str, Any]:
        container, config = entry.container, entry.config
        process = oci_spec.build_process_spec(
            container.config,
            container.host_config,
            config.privileged,
            self._bundles.can_filter_devices,
        )
        rows, columns = config.console_size or (0, 0)
        env = container_settings.merge_environment(container.config.env or (), config.env or ())
        apparmor = self._bundles.apparmor.select_profile(container.host_config, config.privileged)
        return process | {
            **oci_spec.apparmor_fields(apparmor),
            "args": list(config.cmd or ()),
            "terminal": config.tty,
            "env": container_settings.build_process_env(env, container.config.hostname, config.tty),
            "cwd": config.working_dir or container.config.working_dir or "/",
            "consoleSize": {"height": rows, "width": columns},
        }

    def on_exit(self, exec_id: str, code: int) -> None:
        """Record that a process has ended with the exit code `code`."""
        entry = self._execs.get(exec_id)
        if entry is None or entry.ended.is_set():
            return
        self._execs[exec_id] = self._execs.pop(exec_id)  # `_drop_old` keeps the last ones
        entry.running, entry.exit_code = False, code
        entry.ended.set()
        if entry.pipes is not None:
            entry.pipes.on_exit()
        if _unlist(entry):
            self._publish(entry, "exec_die", {"exitCode": str(code)})

    def running(self) -> list[Exec]:
        """Return the exec processes that run now."""
        return [entry for entry in self._execs.values() if entry.running and entry.pid]

    async def watch_orphan(self, entry: Exec) -> None:
        """Record the end of a process whose parent, the shim, has died."""
        status = record = None
        with contextlib.suppress(ProcessLookupError):
            pidfd = linux_calls.pidfd_open(entry.pid)
            try:
                with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # already reaped
                    started = state_file.process_start_ticks(entry.pid)
                    record = state_file.ProcessRecord(entry.pid, started, boot_id="", started_ns=0)
                await wait_fd_ready(pidfd)
                for _ in range(_ATTEMPTS):
                    if (status := state_file.non_child_exit_status(pidfd, record)) is not None:
                        break
                    await asyncio.sleep(_AGAIN_S)
            finally:
                os.close(pidfd)
        code = _UNKNOWN if status is None else os.waitstatus_to_exitcode(status)
        self.on_exit(entry.id, code if code >= 0 else 128 - code)

    def on_container_exit(self, container: Container) -> None:
        """Record that an ended container's exec processes were killed (exit code 137).

        Exec processes that never started are forgotten.
        """
        for entry in [one for one in self._execs.values() if one.container is container]:
            if entry.running:
                self.on_exit(entry.id, 137)
            elif not entry.ended.is_set():
                del self._execs[entry.id]
                _unlist(entry)

    async def run_and_capture(
        self, container: Container, command: tuple[str, ...], timeout_s: float, limit: int
    ) -> tuple[int | None, bytes]:
        """Run a command. Return its exit code, and the first `limit` bytes of its output.

        If the command still runs after `timeout_s` seconds, it is killed, and the exit code is
        None.
        """
        config = ExecConfig(cmd=command, attach_stdout=True, attach_stderr=True)
        exec_id = self.create(container, config, visible=False)
        output = bytearray()
        try:
            async with asyncio.timeout(timeout_s):
                pipes = await self.start(exec_id)
                assert pipes is not None
                while (news := await pipes.read()) is not None:
                    output += news[1][: max(limit - len(output), 0)]
                await self.find(exec_id).ended.wait()
            return self.find(exec_id).exit_code, bytes(output)
        except TimeoutError:
            await self._kill(exec_id)
            return None, bytes(output)
        finally:
            entry = self._execs.pop(exec_id, None)
            if entry is not None and entry.pipes is not None:
                entry.pipes.force_close()

    async def _kill(self, exec_id: str) -> None:
        entry = self.find(exec_id)
        try:
            await self._shim.request("signal", container=entry.container.id, exec=exec_id, signal=9)
        except ShimError:
            return

    def resize(self, exec_id: str, rows: int, columns: int) -> None:
        entry = self.find(exec_id)
        if entry.pipes is not None and entry.running:
            entry.pipes.resize(rows, columns)

    def inspect(self, exec_id: str) -> dict[str, Any]:
        """Return the answer to GET /exec/{id}/json."""
        entry = self.find(exec_id)
        config, command = entry.config, entry.config.cmd or ("",)
        return {
            "ID": entry.id,
            "Running": entry.running,
            "ExitCode": entry.exit_code,
            "ProcessConfig": {
                "tty": config.tty,
                "entrypoint": command[0],
                "arguments": list(command[1:]),
                "privileged": config.privileged,
                "user": config.user,
            },
            "OpenStdin": config.attach_stdin,
            "OpenStdout": config.attach_stdout,
            "OpenStderr": config.attach_stderr,
            "CanRemove": entry.ended.is_set(),
            "ContainerID": entry.container.id,
            "DetachKeys": config.detach_keys,
            "Pid": entry.pid,
            # Docker lacks this. A client cannot tell a broken connection from the output's end.
            "OutputBytes": entry.pipes.output_bytes if entry.pipes is not None else 0,
        }

    def _publish(self, entry: Exec, action: str, extra: dict[str, str] | None = None) -> None:
        text = " ".join(entry.config.cmd or ())
        named = action if action == "exec_die" else f"{action}: {text}"
        self._events.publish_container_event(
            entry.container, named, {"execID": entry.id, **(extra or {})}
        )


def _unlist(entry: Exec) -> bool:
    """Remove the process from its container's `exec_ids`. Return False if it was not there.

    Processes of health checks are never in `exec_ids`.
    """
    listed = entry.id in entry.container.exec_ids
    if listed:
        entry.container.exec_ids.remove(entry.id)
    return listed
