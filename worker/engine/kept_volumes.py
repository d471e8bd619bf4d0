"""Tells what tasks have written to an anonymous volume from what an image or Shoal has put there.

While two tasks overlap, each has its own directory, unless the volume has data. Then they share it,
with the files of the running one that started last.
"""

import asyncio
import contextlib
import datetime as dt
import itertools
import logging
from collections.abc import AsyncIterator, Iterable
from functools import partial
from pathlib import Path

from common.asyncio_tasks import run_in_thread_shielded
from common.errors import Conflict, NotFound, ShoalError, describe_error
from common.model.volume import FAILED_RELEASE, SET_ASIDE
from common.volumes.anonymous_volumes import clean
from worker.background_tasks import BackgroundTasks
from worker.engine.container_table import ContainerTable
from worker.engine.filesystem.placeholders import mount_targets
from worker.engine.model.container import Container, MountPoint, mounted_volume_names, uses_volume
from worker.engine.model.protocols import Images
from worker.volumes import directories
from worker.volumes.api_json import ANONYMOUS, LOCAL
from worker.volumes.image_files.image_file_sync import ImageFiles
from worker.volumes.image_files.image_tree import ImagePath
from worker.volumes.image_files.split_volume import Leftover, SplitVolume
from worker.volumes.volume_service import VolumeService

# For a volume without a record, at most this many other images are searched for its origin.
_OTHER_IMAGES_MAX = 20
_SERVICE_ID = "com.docker.swarm.service.id"

log = logging.getLogger(__name__)


class KeptVolumes:
    """In all methods, `point` is an anonymous volume of `container`."""

    def __init__(
        self,
        containers: ContainerTable,
        images: Images,
        volumes: VolumeService,
        background: BackgroundTasks,
    ) -> None:
        self._background = background
        self._containers = containers
        self._images = images
        self._volumes = volumes
        # For each volume, this has the stamps of the files that were found unchanged.
        self._checked: dict[str, dict[str, set[int]]] = {}
        # (container id, volume name) -> the container's StartedAt when its start was prepared.
        # As long as StartedAt has that value, the start is still under way.
        self._starting: dict[tuple[str, str], dt.datetime] = {}

    async def is_written(self, container: Container, point: MountPoint) -> bool:
        """Say whether a task has written to the volume. Unknown counts as written."""
        if not self._is_plain(point):
            return True
        try:
            async with self._open(point) as files:
                return await self._is_written(files, container, point)
        except ShoalError as error:
            log.debug("volume %s counts as written: %s", point.name, error)
            return True

    async def prepare(
        self, container: Container, point: MountPoint, *, follows_image: bool
    ) -> None:
        """Get the volume ready for the start of `container`. Raises ShoalError."""
        if not self._is_plain(point):
            return
        async with self._open_for_start(container, point) as files:
            await run_in_thread_shielded(files.note_following, follows_image)
            if follows_image:
                files = await self._spare_running(files, container, point)
            await self._make_ready(files, container, point)

    async def prepare_restart(self, container: Container, point: MountPoint) -> bool:
        """Like `prepare`, if `container` has run before. Say whether the volume follows images."""
        if not self._is_plain(point):
            return False
        async with self._open_for_start(container, point) as files:
            if not files.summary.follows_image:
                return False
            users, own = self._active_users(point), files
            # After a reboot, both tasks of an update start again, in any order.
            if all(service_id(user) == service_id(container) for user in users):
                own = await self._spare_running(files, container, point)
            if own is not files or users[-1:] == [container]:
                await self._make_ready(own, container, point)
            return True

    async def _make_ready(self, files: ImageFiles, container: Container, point: MountPoint) -> None:
        await self._update(files, container, point)
        is_alone = all(user is container for user in self._active_users(point))
        if is_alone and files.summary.follows_image:
            image = self._image_path(container.image_id, point)
            await run_in_thread_shielded(files.reset_pid_files, image)
        targets = _targets_within([container], point.name)
        await run_in_thread_shielded(files.note_mount_points, targets)

    async def note_serving(self, container: Container, point: MountPoint) -> None:
        """Let what `container` has written beside another task count. Raises ShoalError."""
        container.has_served = True
        if self._is_plain(point):
            async with self._open(point):
                running = {user.id for user in self._active_users(point)}
                await run_in_thread_shielded(self._split(point).note_serving, container.id, running)

    async def edited_files(self, point: MountPoint, *, only_conflicts: bool) -> list[str]:
        """Return the image's text files that stay as a task has changed them. Raises ShoalError."""
        if not self._is_plain(point):
            return []
        async with self._open(point) as files:
            if only_conflicts:
                return list(files.summary.conflicts)
            return await run_in_thread_shielded(files.edited_texts)

    async def held_back_files(self, point: MountPoint) -> tuple[str, ...]:
        """Return the image's changes that a written database has not got. Raises ShoalError."""
        if not self._is_plain(point):
            return ()
        async with self._open(point) as files:
            return files.summary.held_back

    async def is_split(self, point: MountPoint) -> bool:
        """Say whether an older container runs in another directory. Raises ShoalError."""
        if not self._is_plain(point):
            return False
        async with self._volumes.lock(point.name):
            return await run_in_thread_shielded(self._split(point).exists)

    async def after_end(
        self, container: Container, point: MountPoint, running: Container | None
    ) -> None:
        """Leave the volume to `running`, which has it at the same path. Raises ShoalError."""
        self._starting.pop((container.id, point.name), None)
        if not self._is_plain(point):
            return
        async with self._open(point) as files:
            if running is None or self._active_users(point)[-1:] != [running]:
                return
            if running.id not in await run_in_thread_shielded(self._split(point).owners):
                await self._update(files, running, point)

    async def hides_image(self, container: Container, point: MountPoint) -> bool:
        """Say whether a file of the image is missing or different there. Raises ShoalError."""
        async with self._open(point) as files:
            image = self._image_path(container.image_id, point)
            return await run_in_thread_shielded(files.hides_files_of, image)

    async def set_aside(self, container: Container, point: MountPoint) -> str:
        """Move the volume's files into a new volume, and return its name. Raises ShoalError.

        `container`, which has not started yet, then finds only the files of its image.
        """
        async with self._open(point):
            for user in self._users(point):
                if user.has_process:
                    raise Conflict(f"container {user.name} runs with volume {point.name}")
            split = self._split(point)
            image = self._image_path(container.image_id, point)
            await run_in_thread_shielded(split.split, image, ())
            name = await self._create_aside(point)
            await run_in_thread_shielded(split.give_away, self._volumes.path(name))
        await self.prepare(container, point, follows_image=True)
        return name

    async def _create_aside(self, point: MountPoint) -> str:
        endings = itertools.chain([""], (f"-{number}" for number in itertools.count(2)))
        names = (f"{point.name}{SET_ASIDE}{ending}" for ending in endings)
        name = next(name for name in names if not self._volumes.has(name))
        await self._create_beside(point, name)
        return name

    async def _create_beside(self, point: MountPoint, name: str) -> None:
        volume = self._volumes.get_record(point.name)
        labels = dict(volume.labels if volume else {})
        labels.pop(ANONYMOUS, None)
        await self._volumes.create(name, driver=LOCAL, labels=labels)
        await self._volumes.protect_from_prune(name)

    @contextlib.asynccontextmanager
    async def _open(self, point: MountPoint) -> AsyncIterator[ImageFiles]:
        async with self._volumes.lock(point.name):
            try:
                await self._join(point)
                yield await run_in_thread_shielded(ImageFiles, self._volumes.path(point.name))
            except OSError as error:
                reason = describe_error(error)
                raise ShoalError(f"cannot prepare volume {point.name}: {reason}") from error

    @contextlib.asynccontextmanager
    async def _open_for_start(
        self, container: Container, point: MountPoint
    ) -> AsyncIterator[ImageFiles]:
        """Wait for a container that has to restart, because its directory is about to go."""
        self._starting.pop((container.id, point.name), None)  # if its last attempt has failed
        while True:
            async with self._open(point) as files:
                leaving = next(filter(_is_leaving, self._users(point)), None)
                if leaving is None:
                    self._starting[container.id, point.name] = container.started_at
                    yield files
                    return
            await leaving.wait_until(lambda user: not _is_leaving(user))

    async def _join(self, point: MountPoint) -> None:
        split = self._split(point)
        users = self._active_users(point)
        mounted = _targets_within(users, point.name)
        may_restart = len(users) == 1 and self._is_successor(users[0], point)
        join = partial(split.join, may_restart=may_restart)
        match await run_in_thread_shielded(join, {user.id for user in users}, mounted):
            case Leftover.AWAITS_RESTART:
                users[0].must_restart = True
                users[0].wake_waiters()
            case Leftover.DATA:
                name = await self._create_aside(point)
                await run_in_thread_shielded(split.give_away, self._volumes.path(name))
                log.warning("what a task has written beside another one is in volume %s", name)
            case Leftover.FAILED_ATTEMPT:
                await self._keep_attempt(split, point)

    def _is_successor(self, container: Container, point: MountPoint) -> bool:
        """Say whether `container` has replaced a task of its service. A job must not run twice."""
        others = {service_id(user) for user in self._users(point) if user is not container}
        return container.must_restart or service_id(container) in others - {""}

    async def _keep_attempt(self, split: SplitVolume, point: MountPoint) -> None:
        """A release may crash for days, so only its last attempt stays, or the one being read."""
        name = point.name + FAILED_RELEASE
        await self._create_beside(point, name)
        async with self._volumes.lock(name):
            is_read = any(uses_volume(container.record, name) for container in self._containers)
            earlier = None if is_read else self._volumes.path(name)
            await run_in_thread_shielded(split.replace_attempt, earlier)

    async def _is_written(self, files: ImageFiles, container: Container, point: MountPoint) -> bool:
        await self._find_origin(files, container, point)
        targets = _targets_within(self._users(point), point.name)
        return await run_in_thread_shielded(self._split(point).is_written, files, targets)

    def _split(self, point: MountPoint) -> SplitVolume:
        self._checked = {name: c for name, c in self._checked.items() if self._volumes.has(name)}
        checked = self._checked.setdefault(point.name, {})
        discard = partial(self._discard, asyncio.get_running_loop())
        return SplitVolume(self._volumes.path(point.name), checked, discard)

    def _discard(self, loop: asyncio.AbstractEventLoop, part: Path) -> None:
        """Runs in a thread. Deleting many files takes long, and no task has to wait for that."""
        if gone := directories.discard(part):
            loop.call_soon_threadsafe(self._delete_later, gone)

    def _delete_later(self, gone: Path) -> None:
        deletion = run_in_thread_shielded(directories.delete_unused, gone)
        self._background.start(deletion, "deletion of a volume's earlier files")

    async def _spare_running(
        self, files: ImageFiles, container: Container, point: MountPoint
    ) -> ImageFiles:
        """Split a volume without data, if `container` replaces its users or needs other files."""
        running = [user for user in self._active_users(point) if user is not container]
        if not running or await self._is_written(files, container, point):
            return files
        image = self._image_path(container.image_id, point)
        mounted = _targets_within(running, point.name)
        is_successor = all(service_id(user) == service_id(container) for user in running)
        needs_own = is_successor or mounted != _targets_within([container], point.name)
        if not (needs_own or await run_in_thread_shielded(files.is_outdated, image)):
            return files
        # This also records the mount points of a volume from before 0.8.0.
        earlier = _targets_within(self._users(point), point.name)
        await run_in_thread_shielded(files.drop_mount_points, earlier, mounted)
        owners = [user.id for user in running]
        have_served = any(user.has_served for user in running)
        split = partial(self._split(point).split, is_untried=is_successor, have_served=have_served)
        await run_in_thread_shielded(split, image, owners)
        return await run_in_thread_shielded(ImageFiles, self._volumes.path(point.name))

    async def _update(self, files: ImageFiles, container: Container, point: MountPoint) -> None:
        users = self._users(point)
        earlier = _targets_within((user for user in users if user.has_run), point.name)
        mounted = _targets_within((user for user in users if user.has_process), point.name)
        if files.summary.follows_image:
            await self._find_origin(files, container, point)
        await run_in_thread_shielded(files.drop_mount_points, earlier, mounted)
        if files.summary.follows_image:
            image = self._image_path(container.image_id, point)
            if files.summary.image != image.image_id:
                self._checked.pop(point.name, None)
            await run_in_thread_shielded(files.follow, image, mounted)

    async def _find_origin(
        self, files: ImageFiles, container: Container, point: MountPoint
    ) -> None:
        if files.summary.image:
            return
        used = dict.fromkeys(
            user.image_id
            for user in (*self._users(point), container)
            if any(mount.destination == point.destination for mount in user.record.mounts)
        )
        others = [
            image.id
            for image in self._images.list()
            if image.id not in used and point.destination in map(clean, image.config.volumes or ())
        ]
        paths = partial(self._image_paths, point=point)
        await run_in_thread_shielded(
            files.find_origin, paths(used), paths(others[:_OTHER_IMAGES_MAX])
        )

    def _image_paths(self, image_ids: Iterable[str], point: MountPoint) -> list[ImagePath]:
        paths = []
        for image_id in image_ids:
            with contextlib.suppress(NotFound):
                paths.append(self._image_path(image_id, point))
        return paths

    def _image_path(self, image_id: str, point: MountPoint) -> ImagePath:
        return ImagePath(image_id, self._images.lower_dirs(image_id), point.destination)

    def _is_plain(self, point: MountPoint) -> bool:
        volume = self._volumes.get_record(point.name)
        return volume is not None and volume.is_plain_directory and not point.subpath

    def _active_users(self, point: MountPoint) -> list[Container]:
        """Return the containers that run with the volume or are about to, the oldest first."""
        return [
            user
            for user in self._users(point)
            if user.has_process or self._starting.get((user.id, point.name)) == user.started_at
        ]

    def _users(self, point: MountPoint) -> list[Container]:
        """Return the containers that have the volume, the oldest first."""
        users = [c for c in self._containers if point.name in mounted_volume_names(c.record.mounts)]
        return sorted(users, key=lambda user: user.record.created_at)


def service_id(container: Container) -> str:
    return (container.config.labels or {}).get(_SERVICE_ID, "")


def _is_leaving(container: Container) -> bool:
    return container.must_restart and container.has_process


def _targets_within(containers: Iterable[Container], volume: str) -> set[str]:
    """Return the paths in `volume` at which the containers have other mounts."""
    return {
        target.removeprefix(f"{point.destination}/")
        for container in containers
        for point in container.record.mounts
        if point.name == volume and not point.subpath
        for target in mount_targets(container.record)
        if target.startswith(f"{point.destination}/")
    }
