"""Plays the shim and the processes of containers, for the real engine. They outlive the daemon."""

import asyncio
import contextlib
import contextvars
import itertools
import signal
from collections.abc import Callable
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Any

from common.protocol.endpoint_table import OverlayEndpoint
from tests.support.cluster.daemon_process import CURRENT, DaemonProcess
from tests.support.cluster.registry import REFUSES, Program
from tests.support.fakes.memory_proposer import START
from worker.engine.model.container import Container
from worker.runtime import logfile
from worker.runtime.shim_client import ShimError
from worker.volumes.image_files.split_volume import SplitVolume

if TYPE_CHECKING:
    from tests.support.cluster.machine import Machine

START_S = 0.1  # from the engine's request until the process runs
_FIRST_PID = 1 << 23  # above the kernel's limit, so that no real process is mistaken for one
_LABEL = "com.docker.swarm."
_STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT, signal.SIGUSR1, signal.SIGWINCH)

Event = dict[str, Any]


class Process:
    """One run of a container. A test may replace its `program` at any time."""

    def __init__(self, machine: "Machine", container: Container, pid: int) -> None:
        labels = container.config.labels or {}
        self.machine = machine
        self.pid = pid
        self.record = container.record
        self.sandbox = container.sandbox
        self.task_id = container.task_id
        # The process in whose network namespace it runs, if it has none of its own
        self.network_owner: Process | None = machine.shim.processes.get(
            self.record.network_mode.removeprefix("container:")
        )
        self.service = labels.get(f"{_LABEL}service.name", "")
        # SERVICE.SLOT, or SERVICE.NODE_ID for a global service
        self.name = labels.get(f"{_LABEL}task.name", "").rpartition(".")[0] or container.name
        self.image = container.config.image.partition("@")[0]
        self.env = dict(line.partition("=")[::2] for line in container.config.env or ())
        self.program: Program = machine.cluster.registry.program_of(container.image_id)
        self.signals: list[int] = []
        self.is_stopping = False
        self.was_up_at_stop = False
        self.has_seen_owner_stop = False
        self.exit_code: int | None = None
        self.kept: Process | None = None  # the task to which a front has a connection
        self._turns = itertools.count()
        self.receivers: set[Process] = set()  # the tasks to which it has passed requests
        self.watchers: set[object] = set()  # those who look at its receivers
        self._loop = asyncio.get_running_loop()
        self.started_s = self._loop.time()
        self.ended_s: float | None = None
        self._directory = machine.config.state_dir / "containers" / container.id
        volumes = (Path(mount.source) for mount in self.record.mounts if mount.type == "volume")
        self._inodes = {path: path.stat().st_ino for path in volumes if path.exists()}

    def __repr__(self) -> str:
        return f"<{self.name} ({self.image}) on {self.machine.name}>"

    @property
    def is_running(self) -> bool:
        return self.ended_s is None

    @property
    def is_up(self) -> bool:
        """Whether it has booted, and has not been told to stop."""
        has_booted = self._loop.time() >= self.started_s + self.program.boot_s
        return self.is_running and has_booted and not self.is_stopping

    @property
    def open_ports(self) -> tuple[int, ...]:
        """Those of its network namespace, which its sidecars share."""
        processes = (self, *self._sidecars()) if self.is_running else ()
        return tuple(port for one in processes if one.is_up for port in one.program.ports)

    def _sidecars(self) -> list["Process"]:
        return [one for one in self.machine.shim.processes.values() if one.network_owner is self]

    @property
    def http_status(self) -> int:
        """Its answer to a request. A front gives the worst one of the tasks that it reaches.

        But whoever watches its packets has to see one task for each request.
        """
        if not self.program.upstream:
            return self.program.http_status
        asked = self._upstreams()
        if self.kept and self.kept.is_up:
            asked = [self.kept]
        elif self.program.keeps_connection and asked:
            self.kept = asked[next(self._turns) % len(asked)]
            asked = [self.kept]
        elif self.watchers and asked:
            asked = [asked[next(self._turns) % len(asked)]]
        if self.kept and self.kept.program.http_status == REFUSES:
            self.kept = None
        self.receivers.update(each for each in asked if each.program.http_status != REFUSES)
        return max((process.program.http_status for process in asked), default=502)

    def _upstreams(self) -> list["Process"]:
        cluster = self.machine.cluster
        stack = self.service.partition("_")[0]
        table = self.machine.networks.table.items()
        active = {
            item.task_id for item in table if isinstance(item, OverlayEndpoint) and item.active
        }
        return [
            process
            for process in cluster.running(f"{stack}_{self.program.upstream}")
            if process.is_up and process.task_id in active
            if cluster.network.reaches(self.machine.address, process.machine.address)
        ]

    @property
    def cpu_s(self) -> float:
        """Its CPU time so far. A boot keeps one CPU busy."""
        age_s = self._loop.time() - self.started_s
        return min(age_s, self.program.boot_s) + age_s * self.program.cpus

    @property
    def volumes(self) -> dict[str, str]:
        """The name of each volume, or the source of a bind mount, by its path in the container."""
        mounts = (mount for mount in self.record.mounts if mount.type in ("bind", "volume"))
        return {mount.destination: mount.name or mount.source for mount in mounts}

    def path(self, inside: str) -> Path:
        """Return where the container's path `inside` is on its machine, leaving out the image."""
        wanted = PurePosixPath(inside)
        for number, file in enumerate(self.record.files):
            if file.destination == inside:
                return self.machine.config.run_dir / "files" / self.record.id / str(number)
        for mount in sorted(self.record.mounts, key=lambda mount: mount.destination, reverse=True):
            if mount.type in ("bind", "volume") and wanted.is_relative_to(mount.destination):
                source = self.machine.directories.get(mount.source, mount.source)
                top = self._mounted(Path(source))
                return Path(top, mount.subpath, wanted.relative_to(mount.destination))
        return self._directory / "upper" / wanted.relative_to("/")

    def _mounted(self, source: Path) -> Path:
        """A mount stays with its directory when a volume is split."""
        if source in self._inodes:
            other = SplitVolume(source).other
            if other.exists() and other.stat().st_ino == self._inodes[source]:
                return other
        return source

    def read(self, inside: str) -> str:
        """Return the text of the container's file `inside`, which may be the image's."""
        path = self.path(inside)
        places = [path]
        if path.is_relative_to(self._directory):
            layers = self.machine.daemon.images.lower_dirs(self.record.image_id)
            places += [layer / inside.lstrip("/") for layer in layers]
        return next(filter(Path.exists, places), path).read_text()

    def write(self, inside: str, text: str) -> None:
        path = self.path(inside)
        places = self.machine.config.state_dir.parent, self.machine.cluster.shared
        assert any(map(path.is_relative_to, places)), f"{path} is a file of the real machine"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)

    def log(self, line: str) -> None:
        writer = logfile.LogWriter(str(self._directory / logfile.NAME), 0, 1)
        with contextlib.closing(writer):
            writer.write(logfile.STDOUT, f"{line}\n".encode(), _time_ns(self._loop.time()))
        self.machine.shim.publish({"event": "log", "container": self.record.id})

    def exit(self, code: int, *, oom: bool = False) -> None:
        if self.is_running:
            self.exit_code = code
            self.ended_s = self._loop.time()
            self.machine.shim.publish({"event": "exit", "oom": oom, **self.report()})

    def exit_after(self, seconds: float, code: int) -> None:
        # The timer is not the daemon's, so it also fires while that hangs.
        self._loop.call_later(seconds, self.exit, code, context=contextvars.Context())

    def on_signal(self, number: int) -> None:
        self.signals.append(number)
        if number == signal.SIGKILL:
            self.exit(128 + number)
        elif number in _STOP_SIGNALS:
            self.was_up_at_stop |= self.is_up
            self.is_stopping = True
            for sidecar in self._sidecars():
                sidecar.has_seen_owner_stop |= sidecar.is_running
            self.exit_after(self.program.stop_s, 128 + number)

    def report(self) -> Event:
        return {
            "container": self.record.id,
            "running": self.is_running,
            "pid": self.pid,
            "code": self.exit_code,
            "started_ns": _time_ns(self.started_s),
            "finished_ns": 0 if self.ended_s is None else _time_ns(self.ended_s),
        }


class Shim:
    """Takes the place of `ShimClient`, for all daemons of one machine in turn."""

    connected = True
    shim_pid = _FIRST_PID
    losses = 0

    def __init__(self, machine: "Machine") -> None:
        self._machine = machine
        self._pids = itertools.count(_FIRST_PID + 1)
        self._daemon: DaemonProcess | None = None
        self.processes: dict[str, Process] = {}  # by container id, until a daemon knows their end

    def connect(self, on_event: Callable[[Event], None]) -> "Shim":
        self._on_event = on_event
        return self

    async def open(self) -> None:
        self._daemon = CURRENT.get()

    async def close(self) -> None:
        self._daemon = None

    def publish(self, event: Event) -> None:
        if self._daemon is not None and not self._daemon.has_ended:
            context = self._daemon.new_context()
            asyncio.get_running_loop().call_soon(self._on_event, event, context=context)

    def find(self, pid: int) -> Process:
        for process in self.processes.values():
            if process.pid == pid and process.is_running:
                return process
        raise ProcessLookupError(pid)

    def lose_power(self) -> None:
        for process in self.processes.values():
            process.exit(128 + signal.SIGKILL)
        self.processes.clear()

    async def request(self, op: str, *_: object, container: str = "", **fields: Any) -> Event:
        await asyncio.sleep(START_S if op == "start" else 0)
        if CURRENT.get().has_ended:
            raise ShimError("the daemon has ended")
        match op:
            case "start":
                return self._start(container).report()
            case "signal":
                self._running(container).on_signal(fields["signal"])
            case "exec":  # each command acts as a health check
                process = self._running(container)
                code = 0 if process.is_up and process.program.is_healthy else 1
                event = {"event": "exec", "container": container, "exec": fields["exec"]}
                self.publish(event | {"code": code})
                return {"pid": next(self._pids)}
            case "list":
                for process in self.processes.values():
                    self._on_event({"event": "container", **process.report()})
            case "forget":
                if container in self.processes and not self.processes[container].is_running:
                    del self.processes[container]
            case "attach":
                pass  # the client sees the end of the output at once
            case "follow":
                pass  # each line is announced anyway
            case _:
                raise NotImplementedError(f"the simulated shim has no request {op!r}")
        return {}

    def _running(self, container_id: str) -> Process:
        process = self.processes.get(container_id)
        if process is None or not process.is_running:
            raise ShimError("it is not running")
        return process

    def _start(self, container_id: str) -> Process:
        if container_id in self.processes and self.processes[container_id].is_running:
            raise ShimError("it is running already")
        machine = self._machine
        process = Process(machine, machine.daemon.engine.find(container_id), next(self._pids))
        for mount in process.record.mounts:
            is_local_volume = mount.type == "volume" and mount.driver == "local"
            if is_local_volume and not Path(mount.source).exists():
                raise ShimError(f"bind source path does not exist: {mount.source}")
        machine.cluster.on_start(process)
        if process.program.start_error:
            raise ShimError(process.program.start_error, 127)
        self.processes[container_id] = process
        machine.cluster.started.append(process)
        contextvars.Context().run(process.program.on_start, process)
        if process.program.exits_after_s is not None:
            process.exit_after(process.program.exits_after_s, process.program.exit_code)
        return process


def _time_ns(loop_s: float) -> int:
    return int(START.timestamp()) * 10**9 + round(loop_s * 1e9)
