"""Runs the builds of a daemon, and limits the size of their cache."""

import asyncio
import contextlib
import logging
import secrets
import shutil
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import unquote

import msgspec

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.clock import Clock
from common.disk import disk_space
from common.disk.disk_usage import disk_usage
from common.disk.remove_tree import remove_tree
from common.errors import ShoalError, Unavailable
from worker.background_tasks import BackgroundTasks
from worker.builder.context_cache import CachedContext, ContextCache, Key
from worker.builder.last_builds import LastBuilds, build_name
from worker.engine.engine import Engine
from worker.engine.model.container import BUILD
from worker.images.image_service import ImageService
from worker.images.store.build_cache import CachedStep

# At run time, the first build imports the builder. This saves memory on nodes that never build.
if TYPE_CHECKING:
    from worker.builder.build import Builder
    from worker.builder.build_request import BuildRequest
    from worker.builder.stage_output import Report

# Docker's names for the results of steps, and for the directories of `RUN --mount=type=cache`.
REGULAR, MOUNT = "regular", "exec.cachemount"
CONTEXT = "source.local"
_SHRINK_S = 600.0
_SHARE = 10  # above 1/10 of the disk, the build cache keeps only what the last builds have used
_REMEMBERED = 1000  # images of tenants, which share them right after the build
_STEPS = 1000  # number of steps that the cache should have at most after a build

log = logging.getLogger(__name__)


class BuildCacheEntry(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a step in the build cache, or the directory of a `RUN --mount=type=cache`.

    `size`: in bytes, including the layers of removed images that only the build cache still needs.
    `shared`: images have all layers of the step's result. `in_use`: a container uses the
    step's result, or a build uses the directory. Times are seconds since 1970.
    """

    key: str
    kind: str
    told: str
    size: int
    created: float
    used: float
    uses: int = 0
    shared: bool = False
    in_use: bool = False
    step: CachedStep | None = None

    @property
    def is_dangling(self) -> bool:
        """Whether `docker builder prune` can remove this entry even without `--all`.

        This is true for the results of steps, unless images have all their layers.
        """
        return not (self.shared or self.kind == MOUNT)


def _cancel(building: asyncio.Task[str]) -> None:
    """Cancel a build, but only once: a second cancellation would interrupt the cleanup."""
    if not building.cancelling():
        building.cancel()


class BuildService:
    """Runs builds, and lists and prunes the build cache.

    `directory` is for the files of running builds, and for cache mounts. No other code uses it.
    """

    def __init__(self, engine: Engine, images: ImageService, clock: Clock, directory: Path) -> None:
        self._engine = engine
        self._images = images
        self._clock = clock
        self._running, self._mounts = directory / "running", directory / "mounts"
        self.contexts = ContextCache(self._running, clock)
        self._last_builds = LastBuilds(directory / "last-builds.json")
        self._background = BackgroundTasks()
        self._under_way: set[asyncio.Task[str]] = set()
        self._builder: Builder | None = None
        self._shrunk = 0.0
        self._of_tenants: deque[tuple[str, str]] = deque(maxlen=_REMEMBERED)  # tenant, image id

    def was_built_by(self, tenant: str, image: str) -> bool:
        """Whether the image with this id is the result of a recent build of that tenant."""
        return (tenant, image) in self._of_tenants

    async def open(self) -> None:
        """Remove the containers and files that interrupted builds of an earlier daemon left behind.

        Call this after the engine and the image store are open.
        """
        for container in self._engine.list(all=True):
            if container.owner == BUILD:
                try:
                    await self._engine.remove(container.id, force=True, volumes=True)
                except ShoalError as error:
                    log.warning(
                        "cannot remove container %s of an interrupted build; the next start of the "
                        "daemon tries again: %s",
                        container.id,
                        error,
                    )
        await run_in_thread_shielded(self._clear)
        await run_in_thread_shielded(self._last_builds.open)

    def _clear(self) -> None:
        remove_tree(self._running)
        for directory in (self._running, self._mounts):
            directory.mkdir(mode=0o711, parents=True, exist_ok=True)

    async def close(self) -> None:
        """Cancel all builds, and wait until they have ended."""
        for building in self._under_way:
            _cancel(building)
        await asyncio.gather(*self._under_way, return_exceptions=True)
        await self._background.close()

    @property
    def is_building(self) -> bool:
        """Whether a build is running."""
        return bool(self._under_way)

    async def build(
        self, request: "BuildRequest", chunks: AsyncIterator[bytes] | None, report: "Report"
    ) -> str:
        """Build an image, and return its id. See `Builder.build`."""
        work = self._build(request, chunks, report)
        building = asyncio.get_running_loop().create_task(work, name="build")
        self._under_way.add(building)
        building.add_done_callback(self._under_way.discard)
        try:
            image = await asyncio.shield(building)
            if request.tenant is not None:
                self._of_tenants.append((request.tenant.id, image))
            return image
        finally:
            _cancel(building)
            await asyncio.wait((building,))

    async def _build(
        self, request: "BuildRequest", chunks: AsyncIterator[bytes] | None, report: "Report"
    ) -> str:
        if self._builder is None:
            from worker.builder.build import Builder

            self._builder = Builder(
                self._engine,
                self._images,
                self._clock,
                self._background,
                self._running,
                self._mounts,
            )
        state_dir = self._running.parent.parent  # each of its directories may be on another disk
        disks = (self._running, state_dir / "images", state_dir / "containers")
        reserve = self._images.incoming.reserve
        for directory in disks:
            with contextlib.suppress(OSError):  # the build reports a disk that fails
                # Its size is unknown, and it can fill a small disk between two looks.
                room = await read_in_thread(disk_space.read_disk_space, directory)
                await reserve.require(directory, "this build", likely=room.reserved_bytes)

        async def build(builder: "Builder", used: set[str]) -> str:
            if not request.kept_as or chunks is None:
                return await builder.build(request, chunks, report, used)
            key = request.user, request.kept_as
            async with self.contexts.update(key, request.kept_version, chunks) as context:
                used.add(context.files.parent.name)
                informed = msgspec.structs.replace(request, kept=context)
                return await builder.build(informed, context.files, report, used)

        self._last_builds.forget_removed(self._images.records())
        try:
            with self._last_builds.record(build_name(request)) as last:
                last.image = await reserve.run(build(self._builder, last.keys), disks, "this build")
            return last.image
        finally:
            try:
                await self._images.build_cache.save()
                await self._last_builds.save()
            except (Unavailable, OSError) as error:
                log.warning(
                    "cannot save the build cache; the next build tries again, unless the daemon "
                    "restarts before that and forgets the last steps",
                    extra={"why": str(error)},
                )
            self._background.start(self._shrink(), "shrink the cache of builds")

    async def free_cache(self, missing: int) -> bool:
        """Remove about `missing` bytes of the cache. Return False if nothing could be removed."""
        total = _CachedLayers(await self.cache_entries(), self._images).total
        is_pinned = self._images.incoming.is_pinned

        def frees_space(entry: BuildCacheEntry) -> bool:
            return not (entry.shared or (entry.step and is_pinned(entry.step.record.id)))

        gone, _ = await self.prune_cache(frees_space, keep=max(total - missing, 0))
        return bool(gone)

    async def remove_steps_with(self, diff_ids: set[str]) -> None:
        """Remove the cached steps that have one of these layers, unless a container uses them."""
        for step in self._images.build_cache:
            has_layer = any(layer.diff_id in diff_ids for layer in step.record.layers)
            if has_layer and step.record.id not in self._engine.references.used_images():
                await self._images.build_cache.remove(step)

    async def _shrink(self) -> None:
        """Remove steps from the build cache, until it has `_STEPS` steps.

        Steps whose result a container uses are kept.

        Once in ten minutes at most, also reduce the cache to its share of the disk, but keep what
        the last builds have used. This takes longer, because it reads the sizes of all files in
        cache mounts.
        """
        steps, used = self._images.build_cache, self._engine.references.used_images()
        unused = [step for step in steps if step.record.id not in used]
        unused.sort(key=partial(_worth, self._keys_of_last_builds()))
        for step in unused[: max(len(steps) - _STEPS, 0)]:
            await steps.remove(step)
        now = self._clock.now().timestamp()
        if now - self._shrunk < _SHRINK_S:
            return
        self._shrunk = now
        total = (await read_in_thread(shutil.disk_usage, self._running)).total
        # Builds may run meanwhile, so each entry gets its own look.
        await self.prune_cache(
            lambda one: one.key not in self._last_builds.used_keys(), keep=total // _SHARE
        )

    def _keys_of_last_builds(self) -> set[str]:
        self._last_builds.forget_removed(self._images.records())
        return self._last_builds.used_keys()

    async def cache_entries(self) -> list[BuildCacheEntry]:
        """Return all entries of the build cache, the least recently used entries first."""
        layers, used = self._images.layer_sizes(), self._engine.references.used_images()
        counted = layers.keys() | {step.layer for step in self._images.build_cache}
        found = [
            BuildCacheEntry(
                key=step.key,
                kind=REGULAR,
                told=step.told,
                size=_own_size(step, self._images) + self._count_layers(step, counted),
                created=step.created,
                used=step.used,
                uses=step.uses,
                shared=bool(step.record.layers)
                and all(layer.diff_id in layers for layer in step.record.layers),
                in_use=step.record.id in used,
                step=step,
            )
            for step in self._images.build_cache
        ]
        found += await read_in_thread(self._directories, self._busy_mounts())
        found += await read_in_thread(_contexts, dict(self.contexts.kept))
        return sorted(found, key=lambda one: one.used)

    def _count_layers(self, step: CachedStep, counted: set[str]) -> int:
        """Return the size in bytes of the step's layers that are not in `counted`, and add them."""
        left = {one.diff_id: one for one in step.record.layers if one.diff_id not in counted}
        counted.update(left)
        return sum(map(self._images.stored_size, left.values()))

    def _busy_mounts(self) -> set[str]:
        return self._builder.cache_mounts_in_use() if self._builder is not None else set()

    def _directories(self, busy: set[str]) -> list[BuildCacheEntry]:
        found = []
        for path in self._mounts.glob("mount-*"):
            with contextlib.suppress(
                FileNotFoundError
            ):  # the directory was removed in the meantime
                info = path.stat()
                one = BuildCacheEntry(
                    key=path.name,
                    kind=MOUNT,
                    told=f"cached mount {unquote(path.name.partition('-')[2])}",
                    size=disk_usage(path),
                    created=info.st_ctime,
                    used=info.st_mtime,
                    in_use=path.name in busy,
                )
                found.append(one)
        return found

    async def prune_cache(
        self, wanted: Callable[[BuildCacheEntry], bool], keep: int = 0
    ) -> tuple[list[str], int]:
        """Remove cache entries, and return their keys and the number of freed bytes.

        Only entries that `wanted` selects are removed, and never entries in use. Those of the least
        `_worth` are removed first, until the whole cache has at most `keep` bytes. If `keep` is 0,
        all selected entries are removed.
        """
        found = await self.cache_entries()
        found.sort(key=partial(_worth, self._keys_of_last_builds()))
        layers = _CachedLayers(found, self._images)
        gone, freed = list[str](), 0
        for one in found:
            if keep and layers.total - freed <= keep:
                break
            if one.in_use or not wanted(one):
                continue
            # A build or container may have started to use this cache entry in the meantime.
            if one.step is not None:
                if one.step.record.id in self._engine.references.used_images():
                    continue
                await self._images.build_cache.remove(one.step)
                freed += layers.remove(one.step)
            elif one.kind == CONTEXT:
                if not await self.contexts.discard(one.key):
                    continue
                freed += one.size
            else:
                if one.key in self._busy_mounts() or not (self._mounts / one.key).exists():
                    continue
                await self._discard(self._mounts / one.key)
                freed += one.size
            gone.append(one.key)
        if gone:
            await self._images.incoming.collect_garbage()
        return gone, freed

    async def _discard(self, mount: Path) -> None:
        """Delete the directory of a cache mount.

        The directory is renamed first, so that a build that begins meanwhile creates a new
        directory. The caller must not await anything between its check that the directory is unused
        and this call.
        """
        gone = self._running / secrets.token_hex(8)  # a new directory would not fit on a full disk
        mount.rename(gone)  # noqa: ASYNC240  no build may start to use it before
        await run_in_thread_shielded(remove_tree, gone)


def _worth(of_last_builds: set[str], entry: BuildCacheEntry | CachedStep) -> tuple[int, float]:
    """Return the key by which entries are sorted for removal.

    Last come those of the last builds, and among them the steps that have spared a build its work.
    """
    if entry.key not in of_last_builds:
        return 0, entry.used
    return (2 if entry.uses else 1), entry.used


def _own_size(step: CachedStep, images: ImageService) -> int:
    """Return the disk space of the last layer that a step has added."""
    return images.stored_size(step.record.layers[-1]) if step.layer else 0


def _contexts(kept: dict[Key, CachedContext]) -> list[BuildCacheEntry]:
    found = []
    for (_, name), (path, used) in kept.items():
        with contextlib.suppress(FileNotFoundError):  # a build has taken it
            told, size = f"build context of {name}", disk_usage(path)
            found.append(
                BuildCacheEntry(
                    key=path.name, kind=CONTEXT, told=told, size=size, created=used, used=used
                )
            )
    return found


class _CachedLayers:
    """Calculates how many bytes become free when steps are removed from the build cache."""

    def __init__(self, found: list[BuildCacheEntry], images: ImageService) -> None:
        steps = [one.step for one in found if one.step is not None]
        layers = {layer.diff_id: layer for step in steps for layer in step.record.layers}
        self._users = Counter(layer.diff_id for step in steps for layer in step.record.layers)
        self._sizes = {step.layer: _own_size(step, images) for step in steps}
        # Layers of images count as 0 bytes, because the images keep them anyway.
        self._sizes |= dict.fromkeys(images.layer_sizes(), 0)
        # Layers that only the build cache still uses, because their images were removed.
        for diff_id in set(layers) - set(self._sizes):
            self._sizes[diff_id] = images.stored_size(layers[diff_id])
        directories = sum(one.size for one in found if one.step is None)
        self.total = directories + sum(self._sizes[diff_id] for diff_id in layers)

    def remove(self, step: CachedStep) -> int:
        """Record that `step` was removed, and return how many bytes this frees."""
        freed = 0
        for layer in step.record.layers:
            self._users[layer.diff_id] -= 1
            if not self._users[layer.diff_id]:
                freed += self._sizes[layer.diff_id]
        return freed
