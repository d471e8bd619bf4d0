"""The container engine of one node, which the cluster's agent and the HTTP API use.

Containers outlive the daemon, and requests for the same container arrive at once, from clients that
may disconnect at any moment. So the engine keeps one list of containers, rebuilds it from the disk
and the shim's reports in `open`, and runs creations, updates and removals to their end even if
the caller is cancelled.

`Engine` connects the parts, and passes the shim's events to them. Callers use some parts
directly: `execs`, `files`, `freezer`, `limits`, `references`, `statistics`, `streams` and
`volumes`.
"""

import asyncio
import contextlib
import functools
import random
from collections.abc import AsyncIterator, Collection, Coroutine, Sequence
from typing import Any, TypeVar
from weakref import WeakValueDictionary

import msgspec

from common import generic_resources
from common.asyncio_tasks import run_in_thread_shielded
from common.clock import Clock
from common.config import DaemonConfig
from common.errors import Conflict, Invalid, NotFound, ShoalError, Unavailable
from common.host import architecture
from common.ids import IdGenerator
from common.model.container import ContainerCreate, EndpointConfig, HostConfig
from common.to_process import run_in_process
from worker.background_tasks import BackgroundTasks
from worker.engine import inspect, stop_order, userns_probe
from worker.engine.config import cpuset, device_requests, devices, oom_messages, userns_remap
from worker.engine.config.container_update import ContainerUpdate
from worker.engine.config.oci_runtimes import OciRuntimes
from worker.engine.container_create import ContainerCreator
from worker.engine.container_removal import ContainerRemover
from worker.engine.container_table import ContainerTable
from worker.engine.events import EventBus
from worker.engine.exec import ExecManager
from worker.engine.file_handover import FileHandover
from worker.engine.filesystem.container_files import ContainerFiles
from worker.engine.filesystem.tmpfs_files import TmpfsFiles
from worker.engine.health import HealthCheckCounts, HealthMonitors
from worker.engine.images_volumes_in_use import ImagesAndVolumesInUse
from worker.engine.kept_volumes import KeptVolumes
from worker.engine.lifecycle import Lifecycle
from worker.engine.live_restore import ContainerRestorer
from worker.engine.logs import driver_options
from worker.engine.logs.container_logs import ContainerLogs
from worker.engine.logs.forwarder_manager import LogForwarders
from worker.engine.logs_and_attach import ContainerStreams
from worker.engine.model.container import (
    Container,
    Predicate,
    TmpfsFile,
    mounted_volume_names,
)
from worker.engine.model.container_store import ContainerStore
from worker.engine.model.protocols import Images, Networks
from worker.engine.network_connections import NetworkConnections
from worker.engine.oci_bundle import BundleBuilder
from worker.engine.resource_limits import ResourceLimits
from worker.engine.stats_collector import StatsCollector
from worker.network.model import Attachment, HostPort
from worker.runtime import capabilities, cgroups, userns
from worker.runtime.shim_client import ShimClient
from worker.volumes.disk_errors import translate_disk_errors
from worker.volumes.driver_registry import DriverRegistry
from worker.volumes.volume_service import VolumeService

T = TypeVar("T")


class Engine:
    """All containers of one daemon.

    In many methods, `ref` is the container's id, a unique beginning of the id, or the name.
    """

    def __init__(
        self,
        *,
        config: DaemonConfig,
        images: Images,
        networks: Networks,
        clock: Clock,
        rng: random.Random,
    ) -> None:
        if text := architecture.unsupported_reason():
            raise Invalid(text)
        self._resources = generic_resources.parse(config.node_generic_resources)
        self._access = config.resource_access
        self._closing = False
        # A lock for each container that is paused while its files are read for a commit.
        self._freezing: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._network_id = functools.cache(lambda name: str(networks.inspect(name)["Id"]))
        try:
            self._hierarchy = cgroups.detect(str(config.cgroup_root))
        except OSError as error:
            raise Invalid(f"cgroup_root: {error.strerror}") from error
        self._clock, ids = clock, IdGenerator(rng)
        self._containers = ContainerTable(rng)
        self._background = background = BackgroundTasks()
        self._disk = disk = ContainerStore(config.state_dir / "containers")
        self._memory = TmpfsFiles(config.run_dir / "files")
        self.events = events = EventBus(clock)
        self.runtimes = OciRuntimes(
            configured=config.runtimes, default=config.runtime, cgroup_root=config.cgroup_root
        )
        self._users = userns_remap.load_mapping(config.userns_remap)
        self._shim = ShimClient(
            run_dir=config.run_dir,
            containers=disk.root,
            cgroup_root=config.cgroup_root,
            on_event=self._on_event,
            on_lost=self._on_shim_lost,
            open_files=config.container_open_files,
        )
        ours = (config.state_dir, config.run_dir)
        self.volumes = VolumeService(
            root=config.state_dir / "volumes",
            clock=clock,
            ids=ids,
            publish=events.publish,
            in_use=lambda name: self.references.volume_users(name),
            plugged=DriverRegistry(config.plugin_dirs, ids, ours, background, config.proxies),
        )
        self._init_lifecycle(config, images, networks)
        self._init_creation(config, images, networks, ids)
        self._init_access(config, images, ids)
        self._init_cleanup(networks)

    def _init_lifecycle(self, config: DaemonConfig, images: Images, networks: Networks) -> None:
        """Create the parts that start, pause and stop containers."""
        self._bundles = BundleBuilder(
            config=config,
            containers=self._containers,
            disk=self._disk,
            memory=self._memory,
            hierarchy=self._hierarchy,
            runtimes=self.runtimes,
            users=self._users,
        )
        self._lifecycle = Lifecycle(
            config=config,
            clock=self._clock,
            background=self._background,
            disk=self._disk,
            hierarchy=self._hierarchy,
            shim=self._shim,
            events=self.events,
            images=images,
            networks=networks,
            volumes=self.volumes,
            bundles=self._bundles,
            auto_remove=lambda one: self._removal.auto_remove(one),
        )
        self._lifecycle.on_started, self._lifecycle.on_ended = self._on_started, self._on_ended
        self.freezer = self._lifecycle.freezer
        self.slots = self._bundles.slots
        self.write_bans = self._bundles.write_bans

    def _init_creation(
        self, config: DaemonConfig, images: Images, networks: Networks, ids: IdGenerator
    ) -> None:
        """Create the parts that check and store the settings of new and changed containers."""
        available = capabilities.permitted_mask()
        if not self._bundles.can_filter_devices:
            available &= ~capabilities.to_bitmask(["CAP_MKNOD"])
        self.limits = ResourceLimits(
            disk=self._disk,
            hierarchy=self._hierarchy,
            events=self.events,
            available=available,
            bundles=self._bundles,
        )
        self._connections = NetworkConnections(
            containers=self._containers, disk=self._disk, networks=networks
        )
        self._creation = ContainerCreator(
            default_log=driver_options.default_log_config(config),
            state_dir=config.state_dir,
            clock=self._clock,
            ids=ids,
            containers=self._containers,
            disk=self._disk,
            images=images,
            volumes=self.volumes,
            runtimes=self.runtimes,
            users=self._users,
            available=available,
            connections=self._connections,
        )
        self.references: ImagesAndVolumesInUse = ImagesAndVolumesInUse(
            containers=self._containers, images=images, creation=self._creation
        )

    def _init_access(self, config: DaemonConfig, images: Images, ids: IdGenerator) -> None:
        """Create the parts that look into containers: statistics, files, exec, health and logs."""
        self.statistics = StatsCollector(
            clock=self._clock,
            containers=self._containers,
            hierarchy=self._hierarchy,
            bundles=self._bundles,
        )
        self.handover = FileHandover(self._disk, images, self.volumes, self.find)
        self.kept_volumes = KeptVolumes(self._containers, images, self.volumes, self._background)
        self.files = ContainerFiles(
            find=self.find,
            list_all=lambda: self.list(all=True),
            disk=self._disk,
            images=images,
            volumes=self.volumes,
            id_mapping=self._bundles.id_mapping,
        )
        self.execs = ExecManager(
            ids=ids,
            shim=self._shim,
            events=self.events,
            freezer=self.freezer,
            bundles=self._bundles,
        )
        self._monitors = HealthMonitors(
            execs=self.execs,
            clock=self._clock,
            background=self._background,
            publish=self.events.publish_container_event,
            wait_for_backup=self.freezer.wait_for_backup,
        )
        self._logs = ContainerLogs(
            directory=self._disk.directory, clock=self._clock, follow=self._follow
        )
        self.streams = ContainerStreams(
            containers=self._containers, shim=self._shim, events=self.events, logs=self._logs
        )
        self._forwarding = LogForwarders(
            directory=self._disk.directory,
            logs=self._logs,
            background=self._background,
            hostname=config.hostname,
        )

    def _init_cleanup(self, networks: Networks) -> None:
        """Create the parts that recover containers after a crash, and remove them."""
        self._recovery = ContainerRestorer(
            containers=self._containers,
            background=self._background,
            disk=self._disk,
            shim=self._shim,
            networks=networks,
            lifecycle=self._lifecycle,
            monitors=self._monitors,
            logs=self._logs,
        )
        self._removal: ContainerRemover = ContainerRemover(
            containers=self._containers,
            disk=self._disk,
            memory=self._memory,
            events=self.events,
            volumes=self.volumes,
            references=self.references,
            lifecycle=self._lifecycle,
            logs=self._logs,
            forwarding=self._forwarding,
            recovery=self._recovery,
        )

    @property
    def warnings(self) -> tuple[str, ...]:
        """Return warnings about background work that keeps failing."""
        return (
            *self._recovery.failures.warnings,
            *self._monitors.failures.warnings,
            *self._forwarding.failures.warnings,
        )

    async def open(self) -> None:
        """Load the containers of an earlier daemon.

        Running containers continue to run. If a container has ended since the earlier daemon
        stopped, its end is recorded, and its restart policy or `--rm` is applied. Secrets and
        configs that belong to no container are deleted.

        Raises Unavailable if the shim does not answer, Invalid if `userns_remap` does not work
        here, and OSError.
        """
        await run_in_thread_shielded(self._bundles.apparmor.load_default_profile)
        if self._users.ranges[0]:
            await run_in_process(
                userns_probe.check_idmapped_overlay,
                str(self._disk.root.parent),
                *self._users.ranges,
            )
        # A crash during an update may have left this cgroup.
        trial = f"{self._bundles.parent}/{devices.TRIAL}"
        await run_in_thread_shielded(self._hierarchy.remove, trial)
        for record, state in await run_in_thread_shielded(self._disk.load_all):
            self._containers.add_restored(record, state)
        running = [one for one in self._containers if one.has_process and one.pid]
        await run_in_thread_shielded(self._bundles.load_cgroup_paths, running)
        await self.volumes.open()
        ended = await self._recovery.restore_at_startup()
        await run_in_thread_shielded(
            self._memory.remove_all_except, {c.id for c in self._containers}
        )
        await self.volumes.restore_holders(
            {c.id: mounted_volume_names(c.record.mounts) for c in self._containers if c.has_process}
        )
        for container in self._containers:
            if container.state != "created":
                self._forwarding.start(container)
        for container in ended:
            await self._removal.auto_remove(container)

    @property
    def max_stop_timeout_s(self) -> float:
        """The longest time in seconds that `stop_for_shutdown` waits before it kills a container.

        Infinity if one of the running containers must never be killed.
        """
        running = [container for container in self.list() if container.has_process]
        return stop_order.longest_stop_s(running, self._lifecycle.stop_timeout_s)

    async def stop_for_shutdown(self) -> None:
        """Stop all containers, because the machine shuts down."""
        running = [container for container in self.list() if container.has_process]
        await stop_order.stop_all(running, self._lifecycle.stop_for_shutdown)

    async def close(self) -> None:
        """Close all connections and end background work. The containers continue to run."""
        self._closing = True
        await self._background.close()
        await self._shim.close()
        await run_in_thread_shielded(self._hierarchy.remove_unused_parent, self._bundles.parent)

    @property
    def shim_pid(self) -> int:
        """The process id of the shim."""
        return self._shim.shim_pid

    # --- find containers

    def list(self, all: bool = False) -> list[Container]:
        """Return the running, paused and restarting containers. With `all`, return every container.

        The oldest container comes first.
        """
        return self._containers.oldest_first() if all else self._containers.running()

    def find(self, ref: str) -> Container:
        """Return the container `ref`. Raises NotFound, or Conflict if several containers match."""
        return self._containers.find(ref)

    def inspect(self, ref: str) -> dict[str, Any]:
        """Return the container in the JSON format of `docker inspect`."""
        container = self.find(ref)
        shown = inspect.inspect_container(
            container, self._disk.directory(container.id), self.runtimes.default
        )
        self._name_networks(shown)
        return shown | {
            "AppArmorProfile": self._bundles.apparmor.select_profile(container.host_config)
        }

    @property
    def has_apparmor(self) -> bool:
        """Whether this machine's kernel has AppArmor."""
        return self._bundles.apparmor.enabled

    def summary(self, container: Container) -> dict[str, Any]:
        """Return the container's entry in the list of `GET /containers/json`."""
        shown = inspect.container_summary(container, self._clock.now())
        self._name_networks(shown)
        return shown

    def _name_networks(self, shown: dict[str, Any]) -> None:
        """Add the ids of the networks `host` and `none` to `shown` if they are missing.

        Monitoring tools use these ids to find the names of the networks.
        """
        for name, endpoint in shown["NetworkSettings"]["Networks"].items():
            if name in ("host", "none") and not endpoint["NetworkID"]:
                endpoint["NetworkID"] = self._network_id(name)

    # --- create, start, change and remove containers

    async def create(
        self,
        body: ContainerCreate,
        name: str = "",
        *,
        attachments: tuple[Attachment, ...] | None = None,
        host_ports: tuple[HostPort, ...] = (),
        owner: str = "",
        files: tuple[TmpfsFile, ...] = (),
    ) -> str:
        """Create a container, and return its id.

        `attachments`: the networks for a task's container. For other containers, the request
        contains the networks. `files`: in-memory files, which `write_tmpfs_files` must write
        before the start.

        Raises NotFound if the image is missing, and other ShoalErrors.
        """
        work = self._create(body, name, attachments, host_ports, owner, files)
        return await self._finish(work, "create a container")

    async def _finish(self, work: Coroutine[Any, Any, T], action: str) -> T:
        """Run `work` to its end, even if the caller is cancelled, and return its result.

        Raises ShoalError if the disk refuses a change, for example because it is full. The text
        begins with "cannot", followed by `action`.
        """
        with translate_disk_errors(action):
            return await self._background.run_shielded(work, action)

    async def _create(
        self,
        body: ContainerCreate,
        name: str,
        attachments: tuple[Attachment, ...] | None,
        host_ports: tuple[HostPort, ...],
        owner: str,
        files: tuple[TmpfsFile, ...],
    ) -> str:
        if body.host_config.device_requests:
            body = device_requests.apply_device_requests(body, self._resources, self._access)
        self._bundles.apparmor.check_profile(body.host_config)
        host = await self.limits.drop_unsupported(body.host_config)
        body = msgspec.structs.replace(body, host_config=host)
        container = await self._creation.create(body, name, attachments, host_ports, owner, files)
        self._containers.add(container)
        self.events.publish_container_event(container, "create")
        return container.id

    async def write_tmpfs_files(self, ref: str, contents: Sequence[bytes]) -> None:
        """Write `contents` into the in-memory files that `create` got, in the same order."""
        container = self.find(ref)
        async with container.lock:
            if container.removed:
                raise NotFound(f"No such container: {container.id}")
            points = self._bundles.tmpfs_files(container)
            await run_in_thread_shielded(self._memory.write, container.id, points, contents)

    def host_uid_gid(self, host: HostConfig, uid: int, gid: int) -> tuple[int, int]:
        """Return the ids of a container's user as the machine sees them. Raises OSError."""
        mapping = self._users.mapping(host)
        return userns.to_host_id(mapping.uids, uid), userns.to_host_id(mapping.gids, gid)

    async def dry_run_start(self, ref: str, unfilled: Collection[str] = ()) -> None:
        """Raise ShoalError if the start of a task's container would fail. Run nothing in it.

        The mounts at the paths in `unfilled` get their files only at the start.
        """
        await self._lifecycle.dry_run_start(self.find(ref), self.list(all=True), list(unfilled))

    async def start(self, ref: str) -> None:
        """Start a container, and return when its process runs. If it runs already, do nothing.

        Raises ShoalError. If the command cannot be executed, the error is Invalid, and the
        container's `exit_code` is 127 or 126.
        """
        container = self.find(ref)
        if container.state == "paused":
            raise Conflict("cannot start a paused container, try unpause instead")
        await self._lifecycle.start(container)

    async def stop(
        self, ref: str, timeout_s: float | None = None, signal: str | None = None
    ) -> None:
        """Stop a container with its stop signal or `signal`, and wait for its end.

        If it still runs after `timeout_s` seconds, it gets SIGKILL. -1 means that it never gets
        SIGKILL, and None stands for the container's own grace period.
        """
        await self._lifecycle.stop(self.find(ref), timeout_s, signal)

    async def kill(self, ref: str, signal: str = "SIGKILL") -> None:
        """Send a signal to a container. After SIGKILL, wait until the container has ended.

        Raises Conflict if the container does not run, Invalid if the signal is unknown, and
        Unavailable.
        """
        await self._lifecycle.kill(self.find(ref), signal)

    async def restart(
        self, ref: str, timeout_s: float | None = None, signal: str | None = None
    ) -> None:
        """Stop the container and start it again, even if the caller disconnects meanwhile."""
        container = self.find(ref)
        self._lifecycle.check_not_corrupt(container)
        work = self._restart(container, timeout_s, signal)
        await self._background.run_shielded(work, f"restart {container.name}")

    async def _restart(
        self, container: Container, timeout_s: float | None, signal: str | None
    ) -> None:
        container.restarted_by_user = True
        try:
            await self._lifecycle.stop(container, timeout_s, signal)
            await self._lifecycle.start(container)
        finally:
            container.restarted_by_user = False
            container.wake_waiters()
            # Wake the clients that follow the log. They wait for the new start, which may have
            # failed.
            self._logs.on_new_output(container.id)
        self.events.publish_container_event(container, "restart")

    async def wait_until_restarted(self, ref: str) -> Container:
        """Return the container. If a restart has stopped it, first wait until it runs again.

        If the restart fails, the wait ends. Docker waits, too: otherwise, `docker compose` would
        see a stopped container and give up.
        """
        container = self.find(ref)
        await container.wait_until(lambda one: one.has_process or not one.restarted_by_user)
        return container

    async def pause(self, ref: str) -> None:
        await self.freezer.pause(self.find(ref))

    async def unpause(self, ref: str) -> None:
        await self.freezer.unpause(self.find(ref))

    async def update(self, ref: str, changes: ContainerUpdate) -> None:
        """Change a container's limits and restart policy. This is also possible while it runs."""
        cpuset.check_available(changes)
        container = self.find(ref)
        self._lifecycle.check_not_corrupt(container)
        changes = await self.limits.drop_unsupported(changes)
        await self._finish(self.limits.update(container, changes), f"update {container.name}")

    @contextlib.asynccontextmanager
    async def keep_paused(self, ref: str) -> AsyncIterator[None]:
        """Pause a running container within this context, so that its files do not change.

        If the container does not run, or a user has paused it, its state stays as it is. A second
        caller with the same container waits until the first one has left its context. If the daemon
        crashes meanwhile, the next daemon lets the container continue.
        """
        container = self.find(ref)
        async with self._freezing.setdefault(container.id, asyncio.Lock()):
            if container.state != "running":
                yield
                return
            container.current.frozen_for_commit = is_paused_here = True
            try:
                try:
                    await self.freezer.pause(container)
                except Conflict:  # the container has just ended, or a user has paused it
                    is_paused_here = False
                yield
            finally:
                container.current.frozen_for_commit = False
                now = self._containers.get(container.id)
                if is_paused_here and now is not None and now.state == "paused":
                    try:
                        await self._background.run_shielded(
                            self.freezer.unpause(container), "unpause"
                        )
                    except ShoalError:
                        self.freezer.retry_thaw(container)
                        raise

    async def rename(self, ref: str, name: str) -> None:
        """Rename a container. Raises Conflict if another container has the name `name`."""
        container = self.find(ref)
        old = container.name
        await self._finish(self._creation.rename(container, name), f"rename {old}")
        await self._connections.on_rename(container)
        self.events.publish_container_event(container, "rename", {"oldName": f"/{old}"})

    async def connect(self, ref: str, network: str, point: EndpointConfig) -> None:
        """Connect a container to a network. This is also possible while it runs."""
        container = self.find(ref)
        work = self._connections.connect(container, network, point)
        await self._finish(work, f"connect {container.name}")

    async def renew_resolv_confs(self) -> None:
        """Give running containers the machine's present DNS settings."""
        await self._connections.renew_resolv_confs(list(self._containers))

    async def disconnect(self, ref: str, network: str) -> None:
        """Disconnect a container from a network. This is also possible while it runs."""
        container = self.find(ref)
        work = self._connections.disconnect(container, network)
        await self._finish(work, f"disconnect {container.name}")

    async def remove(
        self, ref: str, force: bool = False, volumes: bool = False, *, by_user: bool = False
    ) -> None:
        """Remove a container, and with `volumes` also its anonymous volumes.

        Volumes that other containers use stay. With `force`, a running container is killed first.
        Without `force`, raises Conflict if the container runs.

        `by_user`: whether a user has asked for the removal, and not the cluster or a build. For a
        user, a container continues to run if the disk is read-only, and so cannot be removed. For
        the others, a corrupt container is only killed, and stays in the list with its files.
        """
        container = self.find(ref)
        if container.is_corrupt and not by_user:
            await self._finish(
                self._removal.kill_corrupt(container, force), f"kill {container.name}"
            )
            return
        if force:
            work = self._removal.kill_and_remove(container, volumes, by_user)
        else:
            self._removal.check_removable(container)
            work = self._removal.remove(container, volumes)
        await self._finish(work, f"remove {container.name}")

    async def wait(self, ref: str, condition: str = "not-running") -> int:
        """Wait for the end or removal of a container, and return its exit code.

        `condition` is not-running, next-exit or removed. With not-running, return immediately if
        the container does not run and is not being restarted.
        """
        container = self.find(ref)
        seen, code = container.exits, container.exit_code

        def is_stopped(c: Container) -> bool:
            return not (c.has_process or c.state == "restarting")

        def reached(c: Container) -> bool:
            nonlocal code
            ended = c.exits > seen or c.removed or (condition == "not-running" and is_stopped(c))
            if ended:
                code = c.exit_code
            return c.removed if condition == "removed" else ended

        await container.wait_until(reached)
        # After a start that failed for a temporary reason, another one may be planned by now.
        while not (container.exits > seen or container.removed or is_stopped(container)):
            await container.wait_until(reached)
        return code

    async def wait_for(self, ref: str, predicate: Predicate) -> Container:
        """Wait until `predicate` is true, even for a moment only, or the container is removed."""
        container = self.find(ref)
        await container.wait_until(lambda c: c.removed or predicate(c))
        return container

    @property
    def health_check_counts(self) -> HealthCheckCounts:
        """How many health checks have ended and how many have failed since this daemon started."""
        return self._monitors.counts

    # --- messages of the shim

    def _on_event(self, event: dict[str, Any]) -> None:
        container_id = event["container"]
        if event["event"] == "container":
            self._recovery.on_container_listed(event)
            return
        if event["event"] == "log":
            self._logs.on_new_output(container_id)
            return
        container = self._containers.get(container_id)
        if container is None:
            return
        if event["event"] == "exit":
            self._recovery.on_exit(container_id)
            self._lifecycle.on_exit(container, event)
        elif event["event"] == "exec":
            self.execs.on_exit(event["exec"], event["code"])
        elif event["event"] == "oom":
            self.slots.report_kill(container, event)
            self.events.publish_container_event(
                container, "oom", oom_messages.event_attributes(event)
            )

    async def _follow(self, container: Container, on: bool) -> None:
        if not container.removed and not self._closing:
            # If the shim is lost, `ContainerRestorer` repeats this request to the next one.
            with contextlib.suppress(Unavailable):
                await self._shim.request("follow", container=container.id, on=on)

    def _on_started(self, container: Container) -> None:
        self._monitors.start(container)
        self._forwarding.start(container)
        # If a client already followed the log before this start, tell the shim.
        if container.id in self._logs.followed_containers():
            work = self._logs.resume_following(container)
            self._background.start(work, f"follow {container.name}")

    def _on_ended(self, container: Container) -> None:
        self._monitors.stop(container)
        self.execs.on_container_exit(container)
        self._logs.on_new_output(container.id)

    def _on_shim_lost(self) -> None:
        if not self._closing:
            self._background.start(self._recovery.restore_after_shim_crash(), "shim recovery")
            for entry in self.execs.running():
                self._background.start(self.execs.watch_orphan(entry), f"exec {entry.id[:12]}")
