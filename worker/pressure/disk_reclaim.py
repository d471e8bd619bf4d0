"""Frees disk space when it is needed, and only as much as is needed.

The steps come in the order of what their loss costs. Volumes, standalone containers, images that a
service names, and those that exist only on this node are never among them.
"""

import asyncio
import contextlib
import logging
import os
from collections import Counter
from collections.abc import AsyncGenerator, Callable
from pathlib import Path
from typing import TYPE_CHECKING

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.clock import Clock
from common.config import DaemonConfig
from common.disk.atomic_files import sync_file_system
from common.disk.disk_space import read_disk_space
from common.disk.mount_table import find_containing_mount, read_mounts
from common.errors import Conflict, Invalid, NotFound, ShoalError
from common.model.alert import Shortage, ShortageKind
from worker.background_tasks import BackgroundTasks
from worker.builder.build_service import BuildService
from worker.engine.engine import Engine
from worker.engine.model.container import required_image_ids
from worker.images.image_service import ImageService
from worker.pressure.disk_policy import missing_bytes
from worker.pressure.shortage_log import ShortageLog

if TYPE_CHECKING:
    from worker.pressure.disk_tasks import TaskFiles

NEW_IMAGE_S = 300.0
TEMPORARY_FILES = "temporary files of ended tasks"
_FREES_LATE = ("btrfs", "zfs")  # they show freed space only after their next commit

# A step takes the number of missing bytes, and yields after each thing that it has deleted: its
# name, if users know one.
Deletions = AsyncGenerator[str | None, None]
Step = Callable[[int], Deletions]

log = logging.getLogger(__name__)


class DiskReclaimer:
    """Deletes what a node can make again, or does not need any more."""

    def __init__(
        self,
        *,
        config: DaemonConfig,
        engine: Engine,
        images: ImageService,
        builds: BuildService,
        last_use: Callable[[str], float],
        shortages: ShortageLog,
        clock: Clock,
    ) -> None:
        """`last_use` returns when the image with an id was last used."""
        self._config = config
        self._engine = engine
        self._images = images
        self._builds = builds
        self._last_use = last_use
        self._shortages = shortages
        self._clock = clock
        self._background = BackgroundTasks()
        self._turn = asyncio.Lock()
        self.tasks: TaskFiles | None = None  # set while the node is in a cluster
        self.delete_kept_copies: Step | None = None  # set once the node has worked on backups

    async def close(self) -> None:
        await self._background.close()

    async def make_room(self, directory: Path, size: int) -> None:
        """Delete until `size` more bytes on the disk of `directory` would leave two reserves.

        This may not succeed, so callers check the disk afterwards. Raises OSError.
        """
        room = await read_in_thread(read_disk_space, directory)
        if missing_bytes(room, size) and size < room.total - room.reserved_bytes:
            await self._background.run_shielded(self._reclaim(directory, size), "free disk space")

    def reclaimable_bytes(self) -> int:
        """Return the size of the unpacked layers that only unused, replaceable images have."""
        records = self._images.records()
        free = set(self._unused_images(shared=True)) | set(self._unused_images(shared=False))
        kept = {layer.diff_id for id in records.keys() - free for layer in records[id].layers}
        sizes = self._images.layer_sizes(packed=False)
        return sum(size for layer, size in sizes.items() if layer not in kept)

    def _steps(self) -> list[tuple[str, Path, Step]]:
        """Return what each step deletes, a directory on the disk that it frees, and the step."""
        images = self._images.directory
        containers = self._config.state_dir / "containers"
        build_cache = ("build cache", images, self._build_cache)
        kept = []
        if self.delete_kept_copies is not None:
            volumes = self._engine.volumes.root
            kept.append(("copies for the next backup", volumes, self.delete_kept_copies))
        if not self._config.resource_guards:
            return [*kept, build_cache]
        return [
            *kept,
            ("releases that no rollback needs", images, self._unneeded_releases),
            ("unpacked copies of old releases", images, self._unpacked_releases),
            build_cache,
            (TEMPORARY_FILES, containers, self._files_of_dead_tasks),
            ("images that can be pulled again", images, self._pulled_images),
            ("releases before the last two", images, self._old_releases),
        ]

    async def _reclaim(self, directory: Path, size: int) -> None:
        async with self._turn:
            for what, place, step in self._steps():
                try:
                    if await read_in_thread(_is_same_disk, directory, place):
                        await self._run_step(what, step, directory, size)
                except (ShoalError, OSError) as error:  # the next step may work
                    log.warning("cannot delete %s: %s", what, error)

    async def _run_step(self, what: str, step: Step, directory: Path, size: int) -> None:
        """Run a step until there is room, and record an incident if it has deleted anything."""
        before = await read_in_thread(read_disk_space, directory)
        missing = missing_bytes(before, size)
        if not missing:
            return
        deleted = []
        try:
            async with contextlib.aclosing(step(missing)) as deletions:
                async for name in deletions:
                    deleted.append(name)
                    await self._images.incoming.collect_garbage(urgent=True)
                    await run_in_thread_shielded(show_freed_space, directory)
                    if not missing_bytes(await read_in_thread(read_disk_space, directory), size):
                        break
        finally:
            if deleted:
                names = ", ".join(sorted(set(filter(None, deleted))))
                self.record(f"{what}: {names}" if names else what, inodes=before.is_low_on_inodes)

    def record(self, deleted: str, *, inodes: bool) -> None:
        """Make an incident of a deletion."""
        if self._config.resource_guards:
            kind = ShortageKind.DISK_RECLAIMED
            now = self._clock.now()
            self._shortages.record(Shortage(kind=kind, at=now, inodes=inodes, detail=deleted))

    # --- the steps

    async def _unneeded_releases(self, missing: int) -> Deletions:
        for digest in (await self._images.shared.expendable()).unneeded:
            if await self._remove_release(digest):
                yield None

    async def _unpacked_releases(self, missing: int) -> Deletions:
        for image_id in self._unused_images(shared=True):
            if await self._remove_image(image_id):
                yield None

    async def _build_cache(self, missing: int) -> Deletions:
        while await self._builds.free_cache(missing):
            yield None

    async def _files_of_dead_tasks(self, missing: int) -> Deletions:
        tasks = self.tasks
        for container in tasks.dead_containers() if tasks else ():
            if tasks and await tasks.empty_temporary_directories(container):
                yield (container.config.labels or {}).get("com.docker.swarm.service.name")

    async def _pulled_images(self, missing: int) -> Deletions:
        for image_id in await self._expendable_pulls(missing):
            name = self._images.name_of(image_id)
            if await self._remove_image(image_id):
                yield name

    async def _old_releases(self, missing: int) -> Deletions:
        for digest in (await self._images.shared.expendable()).old:
            if await self._remove_release(digest):
                yield None

    # --- images

    async def _expendable_pulls(self, missing: int) -> list[str]:
        """Return the unused pulled images. New ones are among them only if the reserve is at stake.

        Whoever has just pulled an image is about to use it.
        """
        room = await read_in_thread(read_disk_space, self._images.directory)
        unused = self._unused_images(shared=False)
        if room.is_full or missing > room.reserved_bytes:
            return unused
        new_since = self._clock.now().timestamp() - NEW_IMAGE_S
        return [id for id in unused if self._last_use(id) < new_since]

    def _unused_images(self, *, shared: bool) -> list[str]:
        """Return the ids of images that can be fetched again, the longest unused first.

        Only the containers of dead tasks may use them. `shared` selects the cluster's own images.
        """
        if not shared and self._config.image_cleanup.disk_percent == 100:
            return []
        used = self._used_images()
        records = self._images.records()
        releases = self._images.shared_names()
        candidates = [
            id
            for id, record in records.items()
            if id not in used and (id in releases) == shared
            if record.pulled or (shared and self._images.shared.has_all(releases[id]))
        ]
        layers = {id: {layer.diff_id for layer in record.layers} for id, record in records.items()}
        kept = set[str]().union(*(layers[id] for id in records.keys() - set(candidates)))
        # The base of a running release frees nothing, and the next build needs it.
        useful = [id for id in candidates if not layers[id] <= kept]
        return sorted(useful, key=self._last_use)

    def _used_images(self) -> set[str]:
        """Return the ids of the images of services, of tasks, and of containers that stay."""
        dead = set()
        names: set[str] | None = set()
        if self.tasks is not None:
            dead = set(filter(self.tasks.is_removable, self.tasks.dead_containers()))
            names = self.tasks.needed_images()
        if names is None:
            return set(self._images.records())
        staying = [container for container in self._engine.list(all=True) if container not in dead]
        used = set[str]().union(*(required_image_ids(container.record) for container in staying))
        for name in names:
            with contextlib.suppress(NotFound, Invalid, Conflict):  # it is not pulled yet
                used.add(self._images.get_record(name).id)
        return used | self._images.service_image_ids()

    async def _remove_image(self, image_id: str) -> bool:
        """Remove an image, with the dead containers and the build steps that hold its layers."""
        if image_id in self._used_images() or self._images.incoming.is_pinned(image_id):
            return False
        for user in self._engine.references.image_users(image_id):
            if self.tasks is None or not await self.tasks.remove(self._engine.find(user)):
                return False
        records = self._images.records()
        record = records.get(image_id)
        if record is None:
            return False

        def users(image_id: str) -> list[str]:
            # The store calls this with its lock, so nothing comes between check and removal.
            is_pulled = self._images.records()[image_id].pulled
            if not is_pulled and image_id not in self._images.shared_names():
                raise Conflict(f"image {image_id} has got a tag")
            return self._engine.references.image_users(image_id)

        try:
            await self._images.remove(image_id, force=True, in_use=users)
        except (NotFound, Conflict):  # it was removed, tagged or used meanwhile
            return False
        counts = Counter(layer.diff_id for other in records.values() for layer in set(other.layers))
        only_its = {layer.diff_id for layer in record.layers if counts[layer.diff_id] == 1}
        await self._builds.remove_steps_with(only_its)
        return True

    async def _remove_release(self, digest: str) -> bool:
        """Remove a manager's copy of a shared image, unless an image here needs the same files."""
        for image_id, digests in self._images.shared_names().items():
            if digests == {digest} and not await self._remove_image(image_id):
                return False
        await self._images.shared.remove(digest)
        await self._images.remove_shared([digest], self._engine.references.image_users)
        return True


def _is_same_disk(directory: Path, other: Path) -> bool:
    return os.stat(directory).st_dev == os.stat(other).st_dev


def show_freed_space(directory: Path) -> None:
    """Wait until the disk of `directory` counts deleted files as free. This blocks."""
    # Elsewhere, a sync would only wait for the gigabytes of a runaway.
    mount = find_containing_mount(os.path.realpath(directory), read_mounts())
    if mount is not None and mount.kind in _FREES_LATE:
        sync_file_system(directory)
