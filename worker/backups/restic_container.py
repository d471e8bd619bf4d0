"""Runs one command of the node's own restic in a container that sees only what it needs.

The container belongs to BUILD, so the next daemon removes it if this one dies.
"""

import asyncio
import contextlib
import glob
import logging
import os
import re
import secrets
import shlex
import socket
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from common.asyncio_tasks import race, read_in_thread, run_in_own_thread
from common.config import DaemonConfig
from common.crypto.tls import AUTHORITY_FILES
from common.disk import atomic_files
from common.errors import Conflict, NotFound, ShoalError
from common.host import restic
from common.model.backups import Repository
from common.model.container import ContainerCreate, HostConfig, LogConfig
from common.model.mounts import Mount
from common.wire import http_proxies
from worker.agent.task_images import TaskImages
from worker.backups import restic_errors
from worker.backups.repository_access import (
    DIRECTORY,
    FILES,
    ResticSettings,
    build_restic_settings,
    redact_credentials,
)
from worker.backups.restic_errors import ResticFailed
from worker.engine.engine import Engine
from worker.engine.model.container import BUILD, TmpfsFile
from worker.images.image_service import ImageService
from worker.images.store.reserve_guard import MakeRoom, free_nothing
from worker.runtime import capabilities
from worker.volumes.cancellation_shield import run_uninterrupted

IMAGE = "node.invalid/restic:1"  # empty; the node's own programs are mounted
WRITER = "shoal-restic-writer-"  # begins the names of containers that may hold a lock
QUIET_S = 180.0  # restic is ended if it reads and writes next to nothing for so long
SHORT_QUIET_S = 20.0  # the same for commands for which a user waits
_PROGRESS_BYTES = 128 << 10  # more than retries, keep-alives and renewed locks cause
_INTERRUPT_S = 5.0  # time for restic to remove its lock
_REMOVE_S = 15.0
_ERRORS_MAX = 64 << 10

_SYSTEM = ("/usr", "/bin", "/lib", "/lib64")
# `inspect` would show the container's own variables, so the shell reads them from a file.
_SCRIPT = f". {FILES}/variables; trap 'kill -INT $!; wait' INT TERM; restic \"$@\" 3>&2 & wait $!"
# `restic unlock` removes a lock with its own host name if the lock's process id is free. Each
# container numbers its processes from 1, so the ids that an earlier restic had are used up first.
_SKIP_IDS = "i=0; while [ $i -lt 50 ]; do (:); i=$((i+1)); done; "
_TO_READ = ("CAP_DAC_OVERRIDE",)
_TO_RESTORE = (*_TO_READ, "CAP_CHOWN", "CAP_FOWNER", "CAP_FSETID", "CAP_SETFCAP", "CAP_MKNOD")

_log = logging.getLogger(__name__)


class ResticCommand(NamedTuple):
    arguments: Sequence[str]
    writes: bool = True  # whether it changes or locks the repository
    mount: Mount | None = None  # the files to save, or the writable place to restore into
    quiet_s: float = QUIET_S
    # Gets the lines of stdout instead of `ResticOutput`.
    on_line: Callable[[bytes], None] | None = None
    on_written: Callable[[int], None] | None = None  # gets the number of bytes written so far
    discards_output: bool = False
    pipe: str = ""  # a shell command that reads the output, and gives the exit code


class ResticOutput(NamedTuple):
    data: bytes
    warnings: str


class ResticRunner:
    """The restic of this machine. It works also if the machine is in no cluster."""

    def __init__(
        self,
        engine: Engine,
        images: ImageService,
        config: DaemonConfig,
        make_room: MakeRoom = free_nothing,
    ) -> None:
        self.engine = engine
        self.make_room = make_room
        self.config = config
        self._images = TaskImages(images)
        self._directory = config.state_dir / "restic"
        self._writing = asyncio.Lock()

    async def run(self, repository: Repository, command: ResticCommand) -> ResticOutput:
        """Run restic. Raises ShoalError, and its kind ResticFailed unless restic exits with 0."""
        if not command.writes:
            return await self._run(repository, command)
        async with self._writing:
            try:
                return await self._run(repository, command)
            except ResticFailed as error:
                if error.cause is not restic_errors.LOCKED or self._has_writer():
                    raise
            await self._run(repository, ResticCommand(["unlock"], quiet_s=command.quiet_s))
            return await self._run(repository, command)

    async def unlock(self, repository: Repository) -> None:
        """Remove the locks of this node's dead runs, and all that are older than 30 minutes."""
        async with self._writing:
            if not self._has_writer():
                await self._run(repository, ResticCommand(["unlock"], quiet_s=SHORT_QUIET_S))

    def _has_writer(self) -> bool:
        """Whether a restic that could not be killed may still use its lock."""
        return any(one.name.startswith(WRITER) for one in self.engine.list())

    async def check_prerequisites(self, repository: Repository) -> ResticSettings:
        """Raise ShoalError if this machine lacks a program, or the repository's directory."""
        access = build_restic_settings(repository)
        for program in ("restic", "ssh") if access.needs_ssh else ("restic",):
            if not await read_in_thread(restic.find_binary, program):
                raise NotFound(f"this node has no program {program}; {restic.INSTALL}")
        if not access.directory:
            return access
        try:
            async with asyncio.timeout(SHORT_QUIET_S):  # a file server may hang
                directory = await run_in_own_thread(lambda: self._resolve(access.directory))
        except TimeoutError:
            raise ResticFailed(restic_errors.AWAY, repository.address, "") from None
        return access._replace(directory=directory)

    def _resolve(self, directory: str) -> str:
        found = Path(os.path.realpath(directory))
        if not found.is_dir():
            raise NotFound(
                f"this node has no directory {directory}: mount the file server there on each "
                "node, and create the directory on it"
            )
        if found.is_relative_to(os.path.realpath(self.config.state_dir)):
            raise Conflict(f"{directory} is in the daemon's state directory: choose another place")
        return str(found)

    async def _run(self, repository: Repository, command: ResticCommand) -> ResticOutput:
        access = await self.check_prerequisites(repository)
        await self._images.ensure_scratch_image(IMAGE)
        body = await read_in_thread(self._body, access, command)
        variables = access.variables | http_proxies.proxy_environment(self.config.proxies)
        exports = "".join(f"export {k}={shlex.quote(v)}\n" for k, v in variables.items())
        texts = {f"{FILES}/{name}": text for name, text in access.files.items()}
        texts[f"{FILES}/variables"] = exports
        texts["/etc/passwd"] = "root:x:0:0::/tmp:/bin/sh\n"  # ssh needs it
        name = (WRITER if command.writes else "shoal-restic-") + secrets.token_hex(6)

        async def create() -> None:
            points = tuple(TmpfsFile(path, mode=0o400) for path in texts)
            await self.engine.create(body, name, owner=BUILD, files=points)
            await self.engine.write_tmpfs_files(name, [text.encode() for text in texts.values()])

        try:
            await run_uninterrupted(create())
            return await _Run(self.engine, name, repository, command).output()
        finally:
            await run_uninterrupted(remove_container(self.engine, name, "SIGINT"))

    def _body(self, access: ResticSettings, command: ResticCommand) -> ContainerCreate:
        """Return the container's settings. This function blocks."""
        cache = self._directory / "cache"
        cache.mkdir(mode=0o700, parents=True, exist_ok=True)
        mounts = [bind_mount(at, at) for at in _SYSTEM if os.path.isdir(at)]
        mounts += [
            bind_mount(at, AUTHORITY_FILES[0]) for at in AUTHORITY_FILES if os.path.isfile(at)
        ][:1]
        mounts.append(bind_mount(cache, "/cache", writable=True))
        if access.directory:
            source, read_only = access.directory, not command.writes
            mounts.append(Mount(type="bind", source=source, target=DIRECTORY, read_only=read_only))
        if command.mount is not None:
            mounts.append(command.mount)
        kept = _TO_RESTORE if command.mount and not command.mount.read_only else _TO_READ
        script = _SKIP_IDS + _SCRIPT if command.arguments[0] == "unlock" else _SCRIPT
        if command.pipe:
            script = script.replace(" & wait", f" | {command.pipe} & wait")
        if command.discards_output:
            script = f"exec >/dev/null; {script}"
        options = access.options if command.writes else (*access.options, "--no-lock")
        return ContainerCreate(
            image=IMAGE,
            hostname=self._lock_name(),
            entrypoint=("/bin/sh", "-c", script, "restic"),
            cmd=(*options, *command.arguments),
            env=(
                f"PATH={restic.PATH}",
                "TZ=UTC",
                "RESTIC_CACHE_DIR=/cache",
                "RESTIC_PROGRESS_FPS=1",
                "GOGC=20",  # a quarter less memory for a fifth more CPU time, so small nodes manage
            ),
            working_dir="/tmp",  # creates it in the container's own layer, for restic's packs
            host_config=HostConfig(
                network_mode="none" if access.directory else "host",
                userns_mode="host",
                mounts=tuple(mounts),
                cap_drop=tuple(one for one in capabilities.DEFAULT if one not in kept),
                security_opt=("no-new-privileges",),
                log_config=LogConfig(type="none"),
                cpu_shares=256,
                blkio_weight=10,
                oom_score_adj=500,
            ),
        )

    def _lock_name(self) -> str:
        """Return the host name in this node's locks.

        Its random end sets it apart from the machine's own name, which a user's restic has, and
        from a machine with the same name in another cluster.
        """
        path = self._directory / "id"
        if not path.exists():
            atomic_files.replace(path, secrets.token_bytes(6))
        node = re.sub("[^A-Za-z0-9-]", "-", self.config.hostname or socket.gethostname())
        return f"shoal-{node[:40]}-{path.read_bytes()[:6].hex()}"


def bind_mount(source: str | Path, target: str, *, writable: bool = False) -> Mount:
    path = os.path.realpath(source)
    return Mount(type="bind", source=path, target=target, read_only=not writable)


async def remove_container(engine: Engine, name: str, signal: str = "") -> None:
    """Remove a container if it exists. If it runs, it first gets `signal` and a moment to end."""
    try:
        async with asyncio.timeout(_REMOVE_S):
            if signal and engine.find(name).has_process:
                await engine.stop(name, _INTERRUPT_S, signal)
            await engine.remove(name, force=True, volumes=True)
    except NotFound:
        pass
    except (ShoalError, TimeoutError) as error:
        _log.warning("cannot remove container %s; the next daemon tries again: %r", name, error)


class _Run:
    """Starts a container, and reads its output until it ends, fails for good, or hangs."""

    def __init__(
        self, engine: Engine, name: str, repository: Repository, command: ResticCommand
    ) -> None:
        self._engine = engine
        self._container = engine.find(name)
        self._repository = repository
        self._command = command
        self._data = bytearray()
        self._errors = b""
        self._printed = 0

    async def output(self) -> ResticOutput:
        async with race(self._read(), self._until_quiet()) as (reading, _):
            if not reading.done():
                quiet = f"no progress for {self._command.quiet_s:g} s"
                cause, line = restic_errors.parse_failure_cause(self._warnings())
                if cause in (restic_errors.UNKNOWN, restic_errors.MISSING):
                    cause = restic_errors.AWAY
                detail = f"{quiet}; {line}" if line else quiet
                raise ResticFailed(cause, self._repository.address, detail)
            code = reading.result()
        if code == 0:
            return ResticOutput(bytes(self._data), self._warnings())
        cause, line = restic_errors.parse_failure_cause(self._warnings())
        if self._container.oom_killed:
            line = "this node has too little memory for it"
        if cause is restic_errors.UNKNOWN:
            line = line or f"exit code {code}"
        raise ResticFailed(cause, self._repository.address, line)

    def _warnings(self) -> str:
        return redact_credentials(self._errors.decode(errors="replace"), self._repository)

    async def _read(self) -> int | None:
        """Return restic's exit code, or None as soon as it repeats what cannot succeed."""
        attached = await self._engine.streams.attach(self._container.id)
        try:
            await run_uninterrupted(self._engine.start(self._container.id))
            while packet := await attached.read():
                stream, data = packet
                self._printed += len(data)
                if stream == 1:
                    self._take(data)
                    continue
                self._errors = (self._errors + data)[-_ERRORS_MAX:]
                if (
                    b"retrying" in data
                    and restic_errors.parse_failure_cause(self._warnings())[0].is_final
                ):
                    return None
        finally:
            await attached.close()
        return await self._engine.wait(self._container.id)

    def _take(self, data: bytes) -> None:
        self._data += data
        if self._command.on_line is not None:
            *lines, self._data = self._data.split(b"\n")
            for line in lines:
                self._command.on_line(bytes(line))

    async def _until_quiet(self) -> None:
        """Return when restic has hung for `quiet_s`. Only some of its commands print progress."""
        known, quiet_s = 0, 0.0
        while quiet_s < self._command.quiet_s:
            await asyncio.sleep(1)
            quiet_s += 1
            read, written = await read_in_thread(_traffic, self._container.pid)
            if self._command.on_written is not None:
                self._command.on_written(written)
            moved = read + written - self._printed
            if not read or moved - known >= _PROGRESS_BYTES:  # not all kernels count
                known, quiet_s = moved, 0.0


def _traffic(pid: int) -> tuple[int, int]:
    """Return the most bytes that a process of a container has read, and has written."""
    read = written = 0
    for path in glob.glob(f"/proc/{pid}/root/proc/[0-9]*/io"):
        with contextlib.suppress(OSError, IndexError):
            words = Path(path).read_text().split()
            read, written = max(read, int(words[1])), max(written, int(words[3]))
    return read, written
