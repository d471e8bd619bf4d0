"""Removes images that were not used for a long time, before they fill the disk."""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Sequence

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.clock import Clock
from common.config import ImageCleanupConfig
from common.disk.disk_space import read_disk_space
from common.errors import Conflict, NotFound, ShoalError
from common.waiting import wait_for_event
from worker.images import gc_policy
from worker.images.image_service import ImageService
from worker.images.store.last_used_times import LastUsedTimes

CHECK_S = 300.0  # check the disk after this many seconds, or when a pull finds it full

log = logging.getLogger(__name__)


class ImageCleaner:
    """Removes unused images of a node when the settings demand it."""

    def __init__(
        self,
        images: ImageService,
        users: Callable[[str], Sequence[str]],
        is_building: Callable[[], bool],
        rules: ImageCleanupConfig,
        clock: Clock,
    ) -> None:
        """Create a cleaner; `run` starts it.

        `users` returns the ids of the containers that use an image. While `is_building` is true, no
        images are removed, because a build may need any of them.
        """
        self._images = images
        self._users = users
        self._is_building = is_building
        self._rules = rules
        self._clock = clock
        self._last_use = LastUsedTimes(images.directory / "last-use.json")
        self.last_use = self._last_use.get
        self._wanted = asyncio.Event()
        self._missing = 0  # approximate number of bytes to free for a pull that found the disk full
        images.on_use = lambda image_id: self._last_use.touch(image_id, self._now())
        images.on_full = self._make_room

    async def run(self) -> None:
        """Remove old images regularly, until cancelled."""
        await run_in_thread_shielded(self._last_use.open)
        while True:
            try:
                await self.remove_unused()
            except (ShoalError, OSError) as error:
                log.warning("cannot remove old images: %s", error)
            await wait_for_event(self._wanted, CHECK_S)
            self._wanted.clear()

    def _make_room(self, missing: int) -> None:
        self._missing = max(self._missing, missing)
        self._wanted.set()

    async def remove_unused(self) -> list[str]:
        """Remove old images as the settings demand, and return their ids.

        Raises OSError, Unavailable.
        """
        missing, self._missing = self._missing, 0
        room = await read_in_thread(read_disk_space, self._images.directory)
        excess = max(gc_policy.bytes_to_free(room, self._rules), missing)
        if self._rules.disk_percent == 100:
            excess = 0
        chosen = self._choose(excess)  # also during a build, because this records the images in use
        if self._is_building():
            chosen, self._missing = [], max(self._missing, missing)
        gone = []
        for image_id in chosen:
            # Each removal takes time, in which a task or build may have begun.
            if self._is_building() or image_id not in self._choose(excess):
                continue
            with contextlib.suppress(NotFound, Conflict):  # the image was removed or used meanwhile
                await self._images.remove(
                    image_id, force=True, in_use=self._users, pulled_only=self._rules.pulled_only
                )
                gone.append(image_id)
        await run_in_thread_shielded(self._last_use.save)
        if gone:
            after = await read_in_thread(read_disk_space, self._images.directory)
            log.info(
                "removed images that were not used for long",
                extra={
                    "images": len(gone),
                    "disk_percent_before": round(room.used_percent),
                    "disk_percent_now": round(after.used_percent),
                },
            )
        return gone

    def _choose(self, excess: int) -> list[str]:
        """Return the ids of the images to remove. Also records which images are in use now."""
        records, now = self._images.records(), self._now()
        used = {id for id in records if self._users(id)} | self._images.service_image_ids()
        since = self._last_use.update(records, used, now)
        cached = self._images.build_cache_layers()
        layers = {id: frozenset(one.diff_id for one in each.layers) for id, each in records.items()}
        free = {
            id
            for id, record in records.items()
            if id not in used
            and (record.pulled or not self._rules.pulled_only)
            and not (layers[id] and layers[id] <= cached)
        }
        needed = cached.union(*(layers[id] for id in records if id not in free))
        unused = [gc_policy.UnusedImage(id, since[id], layers[id]) for id in free]
        sizes = self._images.layer_sizes()
        return gc_policy.images_to_remove(unused, needed, sizes, excess, self._rules, now)

    def _now(self) -> float:
        return self._clock.now().timestamp()
