"""Creates, starts and stops the containers of tasks.

The agent uses the interface `Executor`. `EngineExecutor` implements it with this node's container
engine, and simulations have a fake executor.

Each container is stored with the id of its task. So the executor finds the container again, even if
the daemon crashes just after the creation.
"""

import asyncio
import contextlib
import functools
import logging
import os
import weakref
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Protocol

import msgspec

from common.asyncio_tasks import read_in_thread
from common.config import GenericResourceConfig
from common.cpu_offload import run_cpu_bound
from common.errors import Conflict, NotFound, ShoalError
from common.health.boot_watch import CpuSample
from common.health.listening_ports import Listeners
from common.model import proxy_network
from common.model.node import NodeDescription
from common.model.task import PortConfig, PortStatus, Task
from common.model.task_template import estimate_render_cost
from common.protocol.api_socket import SOCKET
from common.protocol.dispatcher import LogLine, LogRequest
from common.protocol.exec import BackupDownload, ExecRequest, Signal
from common.protocol.task_usage import TaskUsage
from common.volumes.image_settings import telling_variables
from common.waiting import at_most
from worker.agent import container_config, file_locks, inherited_files, redis_dumps
from worker.agent.connection_draining import drain_connections
from worker.agent.container_sockets import RunningContainer, may_listen, read_listeners
from worker.agent.copy_and_port_forward import start_copy_or_forward
from worker.agent.exec_runner import ExecStartFailed, Process
from worker.agent.one_off_attach import OneOffRunClients
from worker.agent.system_bind_mounts import adapt_mounts_to_node
from worker.agent.task_api_sockets import TARGET, TaskApiSockets
from worker.agent.task_hook import ReadLog, Start, TaskHook
from worker.agent.task_images import TaskImages
from worker.agent.task_secrets import TaskSecrets, secret_and_config_files
from worker.agent.task_states import ContainerUsingVolume, ObservedContainer
from worker.agent.usage_history import task_resource_usage
from worker.engine import task_journals
from worker.engine.config.device_requests import add_generic_resources
from worker.engine.exec import ExecConfig, ExecFailed
from worker.engine.logs import driver_options
from worker.engine.logs.container_logs import LogQuery
from worker.engine.logs.task_log_archive import LogArchive
from worker.engine.stdio import ExecStdio, NullStdio
from worker.failure_warnings import PersistentFailures
from worker.volumes.cluster_volumes import ClusterVolumes

if TYPE_CHECKING:
    from worker.engine.engine import Engine
    from worker.engine.model.container import Container
    from worker.images.image_service import ImageService
    from worker.images.registry.peer_layer_fetcher import LayerPeers
    from worker.network.model import HostPort


CHECK_MAX = 200  # maximum length of a health check's output in a task's error, in characters

log = logging.getLogger(__name__)

_PATHS_MAX, _PATH_MAX = 32, 512  # of an image's volumes, because each status is stored with them
_PROVEN_MAX = 1000  # services whose last good spec is remembered
# Runtimes whose sockets the node can see, unlike those of gVisor. "" is the built-in one.
_KERNEL_SOCKETS = ("", "runc", "crun")
_EXIT_NOTICE_S = 5.0  # for the shim's report that a process has ended
_LOCKS_S = 5.0  # a task's open files can be on a file server that hangs


class Executor(Protocol):
    """Manages the containers of tasks.

    All methods may raise ShoalError. Unavailable means that another try may succeed.
    """

    drains: bool  # whether `stop` lets a task answer its last requests; otherwise the leader waits

    def task_ids(self) -> list[str]:
        """Return the ids of the tasks that have a container on this node."""
        ...

    def container_state(self, task_id: str) -> ObservedContainer | None:
        """Return the current state of the task's container, or None without a container."""
        ...

    async def wait_changed(self, task_id: str, seen: ObservedContainer) -> None:
        """Wait until the container's state differs from `seen`, or the container is removed."""
        ...

    def writes_remote_volume(self, task_id: str) -> bool:
        """Whether the task may write to a volume that other nodes can mount, too."""
        ...

    def volume_users(self, task_id: str) -> list[ContainerUsingVolume]:
        """Return the other containers that mount a volume of the task's container."""
        ...

    async def pull(self, task: Task) -> None:
        """Make the task's image and volumes available on this node."""
        ...

    async def wait_dependencies(self, task: Task) -> None:
        """Wait until the secrets, configs and volumes of the task are available on this node."""
        ...

    async def create(self, task: Task) -> None:
        """Create the task's container."""
        ...

    async def check_startable(self, task: Task) -> None:
        """Raise the error with which `start` would fail, as far as it can be known beforehand."""
        ...

    async def start(self, task: Task) -> tuple[str, ...]:
        """Start the task's container, and wait until its process runs.

        Return the value of `TaskStatus.kept_files`.
        """
        ...

    async def listeners(self, task_id: str) -> Listeners | None:
        """Return the ports at which the task listens, or None if the node cannot see them.

        If that is because the task has ended, `container_state` shows its end afterwards.
        """
        ...

    async def is_locked_out(self, task_id: str) -> bool:
        """Whether the node can see that the task needs a file lock that another program holds."""
        ...

    async def stop(self, task: Task) -> None:
        """Stop the task's container: send the stop signal, and SIGKILL after the grace period.

        Before the signal, requests from proxies get up to one grace period, too. Returns when the
        container has ended.
        """
        ...

    async def keep_volumes(self, task: Task) -> None:
        """Let the anonymous volumes that the task's spec names outlive it. Failures are logged."""
        ...

    async def unwritten_volumes(self, task_id: str) -> tuple[str, ...]:
        """Return the value of `TaskStatus.unwritten_volumes`. Never raises."""
        ...

    async def note_serving(self, task_id: str) -> None:
        """Count what the task has written beside its predecessor as data. Never raises."""
        ...

    async def set_aside_refused(self, task: Task) -> bool:
        """Say whether the task has ended on a file that is now out of its way. Never raises."""
        ...

    async def keep_journals(self, task: Task) -> None:
        """After a task's end, keep the journals of its mounted files for its successor.

        Failures are only logged, since the successor's start tries again.
        """
        ...

    async def after_end(self, task_id: str) -> None:
        """Tell the hooks that the task has ended (`task_hook.py`). Failures are only logged."""
        ...

    async def remove(self, task_id: str) -> None:
        """Remove the container and its anonymous volumes, and archive its log. Kill it if it runs.

        A container with corrupt files is kept for the user, but no longer belongs to the task. The
        task's API socket is closed even if there is no container.
        """
        ...

    def logs(self, task_id: str, request: LogRequest) -> AsyncGenerator[LogLine, None]:
        """Yield the log lines of the container."""
        ...

    def archived_logs(self, request: LogRequest) -> AsyncGenerator[LogLine, None]:
        """Yield the log lines of the removed containers of the service `request.archive_of`."""
        ...

    async def usage(self, task_id: str) -> TaskUsage | None:
        """Return the CPU time and memory that the task uses, or None if it does not run."""
        ...

    async def cpu_sample(self, task: Task) -> CpuSample | None:
        """Return what shows whether the task is booting, or None if it has ended, or listens."""
        ...

    async def exec(self, request: ExecRequest) -> Process:
        """Run a command in the container.

        Raises ExecStartFailed if the command cannot be started, Conflict if the container does not
        run, and NotFound if there is no container.
        """
        ...


class EngineExecutor:
    """Runs tasks with this node's container engine."""

    drains = True

    def __init__(
        self,
        engine: "Engine",
        images: "ImageService",
        describe: Callable[[], NodeDescription],
        files: TaskSecrets,
        volumes: ClusterVolumes,
        *,
        stop_grace_s: float = 10.0,
        access: Mapping[str, GenericResourceConfig] | None = None,
        peers: "Callable[[Task], Awaitable[LayerPeers | None]]",
        sockets: TaskApiSockets,
        hooks: Sequence[TaskHook] = (),
        is_backend: Callable[[str], bool] = lambda task_id: False,
        download: Callable[[BackupDownload], Process] | None = None,
        archive: LogArchive | None = None,
    ) -> None:
        """Create an executor that uses this node's container engine.

        If a task has reserved generic resources of the node, such as GPUs, `access` says which
        devices and settings its container gets. `peers` returns the nodes from which the layers of
        a task's image can be copied. `is_backend`: whether published ports lead to a task.
        `hooks` are called in their order, so the start of the last one encloses all others.
        """
        self._engine = engine
        self._images = TaskImages(images)
        self._runs = OneOffRunClients(engine)
        self._describe = describe
        self._files = files
        self._volumes = volumes
        self._stop_grace_s = stop_grace_s
        self._access = access or {}
        self._peers = peers
        self._sockets = sockets
        self._hooks = hooks
        self._is_backend = is_backend
        self._download = download
        self._archive = archive
        self._containers: dict[str, str] | None = None  # task id -> container id
        self._proven: dict[str, object] = {}  # service id -> what last started or was tried here
        # One lock for each replica: the key is the service's id and the slot's number.
        self._start_locks = weakref.WeakValueDictionary[tuple[str, int], asyncio.Lock]()
        self._failed_stops = PersistentFailures()

    def warnings(self) -> tuple[str, ...]:
        """Return a warning if a container still runs after many attempts to stop it."""
        for task_id in list(self._failed_stops.since):
            if (container := self._find(task_id)) is None or not container.has_process:
                self._failed_stops.clear(task_id)
        return self._failed_stops.warnings

    def task_ids(self) -> list[str]:
        self._containers = {
            container.task_id: container.id
            for container in self._engine.list(all=True)
            if container.task_id
        }
        return list(self._containers)

    def container_state(self, task_id: str) -> ObservedContainer | None:
        container = self._find(task_id)
        return None if container is None else _seen(container)

    async def wait_changed(self, task_id: str, seen: ObservedContainer) -> None:
        container = self._find(task_id)
        if container is not None:
            await self._engine.wait_for(container.id, lambda c: _seen(c) != seen)

    def writes_remote_volume(self, task_id: str) -> bool:
        own = self._find(task_id)
        return own is not None and any(
            (volume := self._engine.volumes.get_record(point.name)) is None
            or volume.driver != "local"
            or bool(volume.options)
            for point in own.record.mounts
            if point.type == "volume" and not point.read_only
        )

    def volume_users(self, task_id: str) -> list[ContainerUsingVolume]:
        own = self._find(task_id)
        names = {point.name for point in own.record.mounts if point.type == "volume"} if own else ()
        return [
            ContainerUsingVolume(
                volume=point.name,
                name=other.name,
                task_id=other.task_id,
                live=other.has_process,
                stopping=other.current.manually_stopped,
            )
            for other in (self._engine.list(all=True) if names else ())
            for point in other.record.mounts
            if other is not own and point.type == "volume" and point.name in names
        ]

    async def pull(self, task: Task) -> None:
        peers = functools.partial(self._peers, task)
        await self._images.ensure_for_task(task, self._files.registry_auth(task), peers)
        await self._check_image(task)
        for hook in self._hooks:
            await hook.wait_creatable(task)
        await self._volumes.wait_until_mounted(task)
        await self._runs.wait_for_client(task)

    async def _check_image(self, task: Task) -> None:
        container = container_config.container_spec(task)
        if container.restricted_image:
            auth = self._files.registry_auth(task)
            peers = functools.partial(self._peers, task)
            await self._images.check_access(container.image, auth, peers, task.stack)

    async def wait_dependencies(self, task: Task) -> None:
        await self._files.wait_ready(task)
        await self._volumes.wait_until_remounted(task)
        for hook in self._hooks:
            await hook.wait_startable(task)

    async def create(self, task: Task) -> None:
        image = container_config.container_spec(task).image
        image_env = self._images.environment(image)
        task = inherited_files.with_volume_names(self._engine, self._images, task)
        given = task, self._describe(), self._volumes.mounts_for_task(task), image_env
        exposes_ports = self._images.exposes_ports(image)
        owner_id = self._must_find(task.network_task_id) if task.network_task_id else ""
        plan = await run_cpu_bound(
            estimate_render_cost(task.spec),
            lambda: container_config.container_create_args(
                *given, exposes_ports=exposes_ports, owner_id=owner_id
            ),
        )
        body = self._runs.with_client_stdio(task, adapt_mounts_to_node(plan.body, self._sockets))
        if container_config.container_spec(task).api_socket:
            self._sockets.open(task.id)
            body = self._sockets.with_socket_mount(task.id, body)
        await self._check_image(task)  # again, because its tag may have moved since the pull
        for hook in self._hooks:
            body = await hook.configure(task, body)
        try:
            created = await self._engine.create(
                add_generic_resources(body, task.assigned_generic_resources, self._access),
                plan.name,
                attachments=plan.attachments,
                host_ports=plan.host_ports,
                owner=task.id,
                files=plan.files,
            )
        except Conflict:
            # The container's name is taken, perhaps by this task's own container: if an earlier
            # call of this method was cancelled, the engine has still created the container.
            self.task_ids()
            if self._find(task.id) is None:
                raise
        else:
            self._known[task.id] = created
            if rights := container_config.container_spec(task).required_privileges:
                told = {
                    "task": task.name,
                    "rights": ",".join(sorted(rights)),
                    "image": plan.body.image,
                }
                log.info("created a container with special privileges for a service", extra=told)

    async def check_startable(self, task: Task) -> None:
        # A trial costs a process. Once is enough for all replicas, and restarts need none.
        if self._proven.get(task.service_id) != _what_starts(task):
            unfilled = [target for hook in self._hooks for target in hook.unfilled_mounts(task)]
            await self._engine.dry_run_start(await self._filled(task), unfilled)
            self._prove(task)

    async def start(self, task: Task) -> tuple[str, ...]:
        created = self._engine.find(self._must_find(task.id))
        if all(point.anonymous for point in inherited_files.anonymous_points(created)):
            return await self._start(task, created)
        # The old and the new task of a replica start one after the other. The second may swap the
        # directory of their anonymous volume, so the first must have mounted it by then.
        async with self._start_locks.setdefault((task.service_id, task.slot), asyncio.Lock()):
            return await self._start(task, created)

    async def _start(self, task: Task, created: "Container") -> tuple[str, ...]:
        await task_journals.keep_from_predecessors(self._engine, task, created)
        created.must_restart = False
        kept_files: list[str] = []
        if not task.has_stale_dump:
            kept_files.extend(await inherited_files.take_over(self._engine, task, created))
        await redis_dumps.set_aside_stale(self._engine, task, created)
        await self.keep_volumes(task)
        container_id = await self._filled(task)

        async def start_container() -> None:
            async with task_journals.hand_over(self._engine, task, created):
                await self._runs.start_container(task, container_id)

        async def start_through(hook: TaskHook, inner: Start) -> None:
            kept_files.extend(await hook.start(task, created, inner))

        start: Start = start_container
        for hook in self._hooks:
            start = functools.partial(start_through, hook, start)
        await start()
        self._prove(task)
        return tuple(kept_files)

    def _prove(self, task: Task) -> None:
        self._proven.pop(task.service_id, None)
        self._proven[task.service_id] = _what_starts(task)
        if len(self._proven) > _PROVEN_MAX:
            del self._proven[next(iter(self._proven))]

    async def _filled(self, task: Task) -> str:
        """Give the task's container its secrets, configs and socket, and return its id.

        From now on, no prune takes its named volumes.
        """
        container = self._must_find(task.id)
        for point in self._engine.find(container).record.mounts:
            if point.type == "volume" and not point.anonymous:
                await self._engine.volumes.protect_from_prune(point.name)
        if secret_and_config_files(task):
            await self._engine.write_tmpfs_files(
                container, await self._files.file_contents(task, self._describe())
            )
        if container_config.container_spec(task).api_socket:
            self._sockets.open(task.id)  # a reboot has removed it
            await self._engine.files.create_symlink(container, SOCKET, TARGET)
        return container

    def container_with_visible_sockets(self, task_id: str) -> "Container | None":
        """Return the task's container, unless its runtime hides its sockets from the node."""
        container = self._find(task_id)
        return container if container and self._has_kernel_sockets(container) else None

    async def listeners(self, task_id: str) -> Listeners | None:
        container = self._find(task_id)
        if container is None or container.record.network_mode != "private":
            return None  # the sockets may be those of other programs
        if not self._has_kernel_sockets(container):
            return None
        names = (text.partition("/")[0] for text in container.record.config.exposed_ports or ())
        exposed = {int(name) for name in names if name.isdecimal()}
        seen = _seen(container)
        try:
            return await read_listeners(container.pid, exposed)
        except OSError:
            # The process has ended, and the engine learns that a moment later. Until then, the
            # task would pass for one that runs, with ports that cannot be seen.
            if seen.is_live:
                async with at_most(_EXIT_NOTICE_S):
                    await self.wait_changed(task_id, seen)
            return None

    async def is_locked_out(self, task_id: str) -> bool:
        if container := self._find(task_id):
            with contextlib.suppress(OSError):
                async with at_most(_LOCKS_S):
                    return await read_in_thread(file_locks.is_locked_out, container.pid)
        return False

    def running_container(self, task_id: str) -> RunningContainer | None:
        """Return the task's container, if it runs and has an address on the node's bridge."""
        found = self._find(task_id)
        if found is None or found.state != "running" or not found.bridge_address:
            return None
        return RunningContainer(found.pid, found.bridge_address, self._has_kernel_sockets(found))

    def _has_kernel_sockets(self, container: "Container") -> bool:
        try:
            runtime = self._engine.runtimes.binary_path(container.host_config.runtime)
        except ShoalError:  # the runtime was removed while its container runs
            return False
        return os.path.basename(runtime) in _KERNEL_SOCKETS

    async def stop(self, task: Task) -> None:
        container = self._find(task.id)
        grace_s = container_config.stop_grace_s(task, self._stop_grace_s)
        is_balanced = task.networks_attachments or self._is_backend(task.id)
        if is_balanced and not task.desired_state.to_run and container and container.pid:
            await drain_connections(container.pid, proxy_network.task_address(task), grace_s)
        try:
            await self._engine.stop(self._must_find(task.id), timeout_s=grace_s)
        except Exception as error:
            self._failed_stops.record_failure(f"cannot stop task {task.id}", error, task.id)
            raise

    async def keep_volumes(self, task: Task) -> None:
        if (container := self._find(task.id)) is not None:
            await inherited_files.keep_volumes(self._engine, task, container)

    async def unwritten_volumes(self, task_id: str) -> tuple[str, ...]:
        container = self._find(task_id)
        if container is None:
            return ()
        paths = [
            point.destination
            for point in inherited_files.anonymous_points(container)[:_PATHS_MAX]
            if not (point.anonymous or await self._engine.kept_volumes.is_written(container, point))
        ]
        return tuple(paths)

    async def note_serving(self, task_id: str) -> None:
        if (container := self._find(task_id)) is not None:
            await inherited_files.note_serving(self._engine, container)

    async def set_aside_refused(self, task: Task) -> bool:
        container = self._find(task.id)
        return container is not None and await redis_dumps.set_aside_refused(
            self._engine, task, container
        )

    async def keep_journals(self, task: Task) -> None:
        container = self._find(task.id)
        if container is not None and task_journals.applies_to(task):
            try:
                await task_journals.keep_after_end(self._engine, container)
            except ShoalError as error:
                log.warning("task %s: %s", task.name, error)

    async def after_end(self, task_id: str) -> None:
        if (container := self._find(task_id)) is not None:
            for hook in self._hooks:
                await hook.after_end(container)
            await inherited_files.after_end(self._engine, container)

    async def remove(self, task_id: str) -> None:
        await self.after_end(task_id)
        container = self._find(task_id)
        if container is not None:
            await self._archive_log(container)
            with contextlib.suppress(NotFound):
                await self._engine.remove(container.id, force=True, volumes=True)
        self._known.pop(task_id, None)
        await self._sockets.remove(task_id)
        for hook in self._hooks:
            await hook.after_removal(task_id)

    async def _archive_log(self, container: "Container") -> None:
        # Only a task of `stack run` has `stdin_once`. Its output, such as a dump, is its client's.
        if self._archive is None or container.config.stdin_once:
            return
        labels = container.config.labels or {}
        service_id, name = (
            labels.get(f"com.docker.swarm.{key}") for key in ("service.id", "task.name")
        )
        if (
            service_id
            and name
            and driver_options.supports_reading(container.host_config.log_config)
        ):
            await self._archive.archive_log(service_id, name, container.id)

    async def archived_logs(self, request: LogRequest) -> AsyncGenerator[LogLine, None]:
        if self._archive is None:
            return
        for name in await self._archive.find_tasks(request.archive_of, request.since_ns):
            task_id = name.rpartition(".")[2]
            if task_id in request.task_ids and self._find(task_id):
                continue  # its removal is not finished
            read = functools.partial(self._archive.read, request.archive_of, name)
            lines = self._filtered(name.partition(".")[0], read)(_log_query(task_id, request))
            async with contextlib.aclosing(lines):  # type: ignore[type-var]
                async for line in lines:
                    yield LogLine(task_id=task_id, task_name=name, **msgspec.structs.asdict(line))

    async def logs(self, task_id: str, request: LogRequest) -> AsyncGenerator[LogLine, None]:
        id, query = self._must_find(task_id), _log_query(task_id, request)
        record = self._engine.find(id).record
        details, read = (
            driver_options.format_log_details(record),
            functools.partial(self._engine.streams.logs, id),
        )
        service_name = (record.config.labels or {}).get("com.docker.swarm.service.name", "")
        lines = self._filtered(service_name, read)(query)
        async with contextlib.aclosing(lines) as open_lines:  # type: ignore[type-var]
            async for line in open_lines:
                yield LogLine(
                    task_id=task_id,
                    stream=line.stream,
                    time_ns=line.time_ns,
                    data=line.data,
                    details=details,
                    mark=line.mark,
                )

    def _filtered(self, service_name: str, read: ReadLog) -> ReadLog:
        for hook in self._hooks:
            read = hook.filter_log(service_name, read)
        return read

    async def usage(self, task_id: str) -> TaskUsage | None:
        container = self._find(task_id)
        if container is None or container.state != "running":
            return None
        try:
            sample = await self._engine.statistics.stats(container.id)
        except OSError:  # ENODEV if the container ends meanwhile, which must not end the session
            return None
        return task_resource_usage(task_id, sample) if sample["memory_stats"] else None

    async def cpu_sample(self, task: Task) -> CpuSample | None:
        container = self._find(task.id)
        if container is None or await may_listen(self.running_container(task.id), task.ports):
            return None
        return await self._engine.statistics.cpu_sample(container)

    async def exec(self, request: ExecRequest) -> Process:
        if isinstance(request.transfer, BackupDownload):
            assert self._download is not None
            return self._download(request.transfer)
        if isinstance(request.transfer, Signal):
            await self._engine.kill(self._must_find(request.task_id), str(request.transfer.number))
            return _EngineProcess(self._engine, "", NullStdio(()), detached=True)
        if request.transfer is not None:
            container = self._engine.find(self._must_find(request.task_id))
            return start_copy_or_forward(self._engine.files, container, request.transfer)
        if not request.command:
            return await self._runs.connect(request)
        config = ExecConfig(
            attach_stdin=request.stdin,
            attach_stdout=True,
            attach_stderr=True,
            tty=request.tty,
            env=request.env,
            cmd=request.command,
            privileged=request.privileged,
            user=request.user,
            working_dir=request.workdir,
            console_size=request.size,
        )
        exec_id = self._engine.execs.create(
            self._engine.find(self._must_find(request.task_id)), config
        )
        try:
            pipes = await self._engine.execs.start(exec_id, request.tty, request.detach)
        except ExecFailed as error:
            code: int = self._engine.execs.inspect(exec_id)["ExitCode"]
            raise ExecStartFailed(str(error), code) from error
        return _EngineProcess(self._engine, exec_id, pipes or NullStdio(()), detached=pipes is None)

    @property
    def _known(self) -> dict[str, str]:
        if self._containers is None:
            self.task_ids()
        assert self._containers is not None
        return self._containers

    def _find(self, task_id: str) -> "Container | None":
        container_id = self._known.get(task_id)
        if container_id is None:
            return None
        try:
            return self._engine.find(container_id)
        except NotFound:
            return None

    def _must_find(self, task_id: str) -> str:
        container = self._find(task_id)
        if container is None:
            raise NotFound(f"the container of task {task_id} is gone")
        return container.id


class _EngineProcess:
    """A command that the engine runs, as a `Process` (exec_runner.py)."""

    def __init__(
        self, engine: "Engine", exec_id: str, stdio: ExecStdio | NullStdio, *, detached: bool
    ) -> None:
        self._engine = engine
        self._exec_id = exec_id
        self._detached = detached
        self._stdio = stdio
        self.read = stdio.read
        self.write = stdio.write
        self.close_stdin = stdio.close_stdin
        self.close = stdio.hang_up

    async def resize(self, rows: int, columns: int) -> None:
        if isinstance(self._stdio, ExecStdio):
            self._stdio.resize(rows, columns)

    async def exit_code(self) -> int | None:
        if self._detached:
            return None
        await self._engine.execs.wait(self._exec_id)
        code: int | None = self._engine.execs.inspect(self._exec_id)["ExitCode"]
        return code


def _log_query(task_id: str, request: LogRequest) -> LogQuery:
    return LogQuery(
        follow=request.follow,
        stdout=request.stdout,
        stderr=request.stderr,
        since_ns=request.since_ns,
        until_ns=request.until_ns,
        tail=-1 if task_id in request.after else request.tail,
        late_ns=request.late_ns,
        after=request.after.get(task_id),
    )


def _seen(container: "Container") -> ObservedContainer:
    # If a container with corrupt files has run, report how it ended. Otherwise, report the damage.
    has_run = container.current.status != "created"
    config = container.record.config
    return ObservedContainer(
        id=container.id,
        state=container.state,
        pid=container.pid,
        exit_code=container.exit_code,
        oom_killed=container.oom_killed,
        killed_below_limit=container.killed_at_own_limit is False,
        error=container.current.error if has_run else container.error,
        health=container.health,
        failed_check=_last_check(container) if container.health == "unhealthy" else "",
        node_address=container.bridge_address,
        ports=host_port_status(container.sandbox.host_ports if container.sandbox else ()),
        image_volumes=tuple(
            path[:_PATH_MAX] for path in sorted(container.record.config.volumes or ())[:_PATHS_MAX]
        ),
        image_env=telling_variables(config.env or (), config.entrypoint, config.cmd),
        anonymous_volumes=inherited_files.reported_volumes(container),
        must_restart=container.must_restart,
    )


def _last_check(container: "Container") -> str:
    """Return the end of the last health check's output as one line.

    If the check had no output, return its exit code.
    """
    if not container.probes:
        return ""
    last = container.probes[-1]
    text = " ".join(last.output.split())
    return text[-CHECK_MAX:] if text else f"the check ended with exit code {last.exit_code}"


def host_port_status(opened: Iterable["HostPort"]) -> PortStatus:
    """Return the open ports of a task that are published in host mode.

    A port that is open for both IPv4 and IPv6 is listed once.
    """
    ports: dict[tuple[str, int, int], PortConfig] = {}
    for port in opened:  # IPv4 ports come first, so these are listed
        config = PortConfig(
            protocol=port.protocol,
            target_port=port.target,
            published_port=port.published,
            publish_mode="host",
            host_ip=port.host_ip,
        )
        ports.setdefault((port.protocol, port.target, port.published), config)
    return PortStatus(ports=tuple(ports.values()))


def _what_starts(task: Task) -> object:
    """Return what decides whether a task can start. With templates, each slot may differ."""
    has_templates = b"{{" in msgspec.msgpack.encode(task.spec)
    return task.spec, task.ports, task.service_annotations, has_templates and task.slot
