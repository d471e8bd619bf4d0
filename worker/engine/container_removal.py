"""Removes containers, with their files and anonymous volumes."""

import contextlib
import logging

import msgspec

from common.asyncio_tasks import run_in_thread_shielded
from common.errors import Conflict, ShoalError
from worker.engine.container_table import ContainerTable
from worker.engine.events import EventBus
from worker.engine.filesystem.tmpfs_files import TmpfsFiles
from worker.engine.images_volumes_in_use import ImagesAndVolumesInUse
from worker.engine.lifecycle import Lifecycle
from worker.engine.live_restore import ContainerRestorer
from worker.engine.logs.container_logs import ContainerLogs
from worker.engine.logs.forwarder_manager import LogForwarders
from worker.engine.model.container import Container
from worker.engine.model.container_store import ContainerStore
from worker.volumes.volume_service import VolumeService

_KILLS = 5  # how often to try to kill and remove a container that is started again each time
_log = logging.getLogger(__name__)


class ContainerRemover:
    """Removes containers from the disk and from the engine's list."""

    def __init__(
        self,
        *,
        containers: ContainerTable,
        disk: ContainerStore,
        memory: TmpfsFiles,
        events: EventBus,
        volumes: VolumeService,
        references: ImagesAndVolumesInUse,
        lifecycle: Lifecycle,
        logs: ContainerLogs,
        forwarding: LogForwarders,
        recovery: ContainerRestorer,
    ) -> None:
        self._containers = containers
        self._disk = disk
        self._memory = memory
        self._events = events
        self._volumes = volumes
        self._references = references
        self._lifecycle = lifecycle
        self._logs = logs
        self._forwarding = forwarding
        self._recovery = recovery

    async def kill_corrupt(self, container: Container, force: bool) -> None:
        """Kill a corrupt container that is no longer needed, and separate it from its task.

        Its files are kept for the user. Raises Conflict without `force`.
        """
        if not force:
            raise Conflict(f'container "/{container.name}" is damaged: only a user can remove it')
        if container.has_process:
            with contextlib.suppress(Conflict):  # the container has just ended
                await self._lifecycle.kill(container, "SIGKILL")
        if container.owner:
            record = msgspec.structs.replace(container.record, owner="")
            await run_in_thread_shielded(self._disk.save_record, record)
            container.record = record

    async def kill_and_remove(self, container: Container, volumes: bool, by_user: bool) -> None:
        """Kill and remove a container. If it is started again meanwhile, try again."""
        if by_user:
            # Do not kill a container that cannot be removed. Only tasks and builds must always end.
            await run_in_thread_shielded(self._disk.check_writable)
        for _ in range(_KILLS):
            if container.has_process:
                with contextlib.suppress(Conflict):  # the container has just ended
                    await self._lifecycle.kill(container, "SIGKILL")
            with contextlib.suppress(Conflict):
                await self.remove(container, volumes)
                return
        await self.remove(container, volumes)

    def check_removable(self, container: Container) -> None:
        """Raise Conflict if the container is running, paused or restarting."""
        name = f"/{container.name}"
        if container.state == "paused":
            raise Conflict(
                f'cannot remove container "{name}": container is paused and must be unpaused first'
            )
        if container.has_process or container.state == "restarting":
            raise Conflict(
                f'cannot remove container "{name}": container is {container.state}: stop the '
                "container before removing or force remove"
            )

    async def auto_remove(self, container: Container) -> None:
        """Remove an ended container that has `--rm`. If this fails, only log the error."""
        try:
            await self.remove(container, volumes=True)
        except Conflict:  # the container has been started again
            return
        except (ShoalError, OSError) as error:
            _log.error("cannot remove container %s: %s", container.name, error)

    async def remove(self, container: Container, volumes: bool) -> None:
        """Remove a container that does not run, and with `volumes` its anonymous volumes."""
        async with container.lock:
            if container.removed:
                return
            self._check_removable_now(container)
            self._lifecycle.cancel_restart(container)
            is_restarting = container.state == "restarting"
            before = "exited" if is_restarting else container.current.status
            container.current.status = "removing"
            try:
                await self._remove_directory(container, volumes)
            except BaseException:
                container.current.status = before
                self._forwarding.start(container)
                self._logs.on_new_output(container.id)
                container.wake_waiters()
                raise
            self._containers.remove(container)
            await run_in_thread_shielded(self._memory.remove, container.id)
        try:
            for name in _anonymous(container) if volumes else ():
                if not (self._references.volume_users(name) or self._volumes.is_protected(name)):
                    await self._volumes.remove(name, force=True)
        finally:
            self._events.publish_container_event(container, "destroy")
            self._logs.on_new_output(container.id)
            container.wake_waiters()

    async def _remove_directory(self, container: Container, volumes: bool) -> None:
        """Remove a container's directory. After an error, the container still has all files.

        With `volumes`, first mark the volumes that have to be removed with the container.
        """
        await self._forwarding.drain(container)
        await self._lifecycle.begin_removal(container)
        mark = self._volumes.mark_for_removal if volumes else self._volumes.unmark_for_removal
        for name in _anonymous(container):
            if self._references.volume_users(name) == [container.id]:
                await run_in_thread_shielded(mark, name)
        self._recovery.on_remove(container.id)
        await run_in_thread_shielded(self._disk.remove, container.id)

    def _check_removable_now(self, container: Container) -> None:
        """Raise Conflict if the container has been started since its removal was requested."""
        if container.has_process:
            self.check_removable(container)


def _anonymous(container: Container) -> list[str]:
    """Return the names of a container's anonymous volumes, with those from `--volumes-from`."""
    return [point.name for point in container.record.mounts if point.anonymous and point.name]
