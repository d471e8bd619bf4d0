"""Stores the results of build steps for later builds, each in a small file.

The files are not synced, so a power failure may leave empty files, which are removed. Corrupt files
are renamed to KEY.damaged, and builds repeat these steps. The blobs and layers to which a file
refers are synced before the file is written.
"""

import asyncio
import contextlib
import logging
import os
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import msgspec
from msgspec.structs import replace

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.disk import atomic_files, state_files
from worker.images.store.index import ImageRecord, Layer

_NOTED_S = 600.0  # write a step's last use to disk if the time there is this many seconds older

log = logging.getLogger(__name__)


class CachedStep(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a build step.

    `key` is a digest of the step's description and of the image before the step. See `key` in
    worker/builder/image_state.py.
    """

    key: str
    record: ImageRecord  # the image after the step
    config: str  # the image's configuration as JSON; read from disk only when it is needed
    told: str  # description of the step, which users see in lists of the build cache
    layer: str = ""  # diff id of the last layer that the step added; "" if it added none
    size: int = 0  # disk space of the added layers, packed and unpacked, in bytes
    created: float  # in seconds since 1970, like `used`
    used: float
    uses: int = 0


class BuildCache:
    """The build cache: all stored steps."""

    def __init__(self, directory: Path, sync_store: Callable[[], None]) -> None:
        """Create an empty cache. `open` reads the stored steps.

        `sync_store` syncs the files of the image store to disk.
        """
        self._directory = directory
        self._sync_store = sync_store
        self._unsaved: dict[str, CachedStep] = {}
        self._steps: dict[str, CachedStep] = {}
        # key -> last use of the step, as it is on disk after the next `save`
        self._noted: dict[str, float] = {}
        self._protected: list[CachedStep] = []
        self._writing = asyncio.Lock()
        self.on_use: Callable[[ImageRecord], None] = lambda _: None  # gets the result of `find`
        self.unread = False  # whether some files could not be read at the start

    def open(self, whole: Callable[[ImageRecord], bool]) -> None:
        """Read the steps. Delete steps whose image is incomplete, and rename corrupt files.

        `whole` says whether an image is complete. Call this method in a thread: it blocks.
        """
        self._directory.mkdir(exist_ok=True)
        shared: dict[Layer, Layer] = {}
        damaged = []
        for path in self._directory.iterdir():
            if state_files.DAMAGED in path.name:
                continue
            try:
                # Delete a file that a crash left unfinished.
                if path.name.startswith(".") or not path.stat().st_size:
                    path.unlink()
                    continue
                step = self._read(path.name)
                if not whole(step.record):
                    path.unlink()
                    continue
            except state_files.CorruptFile:
                damaged.append(path.name)
            except OSError as error:
                log.warning("cannot read %s (%s); builds will repeat this step", path, error)
                self.unread = True
            else:
                layers = tuple(shared.setdefault(layer, layer) for layer in step.record.layers)
                record = replace(step.record, layers=layers)
                self._steps[step.key] = replace(step, record=record, config="")
                self._noted[step.key] = step.used
        if damaged:
            self._put_aside(damaged)

    def _read(self, key: str) -> CachedStep:
        """Return a step with its configuration. Raises CorruptFile, OSError."""
        step = state_files.decode((self._directory / key).read_bytes(), CachedStep)
        if step.key != key:
            raise state_files.CorruptFile("it belongs to another step")
        return step

    def _put_aside(self, keys: list[str]) -> None:
        for key in keys:
            path = self._directory / key
            aside, number = f"{path}{state_files.DAMAGED}", 1
            while os.path.lexists(aside):
                number += 1
                aside = f"{path}{state_files.DAMAGED}-{number}"
            with contextlib.suppress(OSError):  # the disk may be read-only
                path.rename(aside)
        log.error(
            "%d files of the build cache are damaged; they were put aside in %s as %s%s%s. Builds "
            "do these steps again: you can remove the damaged files",
            len(keys),
            self._directory,
            keys[0],
            state_files.DAMAGED,
            ", …" if keys[1:] else "",
        )

    def _read_again(self, known: CachedStep) -> CachedStep | None:
        """Return a step with its configuration, or None if it cannot be read.

        If the step's file is corrupt or missing, the step is removed from the cache.
        """
        try:
            return self._read(known.key)
        except state_files.CorruptFile:
            self._put_aside([known.key])
        except FileNotFoundError:
            pass
        except OSError as error:
            log.warning("cannot read a step of the build cache: %s", error)
            return None
        self._steps.pop(known.key, None)
        return None

    def __len__(self) -> int:
        return len(self._steps)

    def __iter__(self) -> Iterator[CachedStep]:
        """Iterate over all steps, from the longest unused to the most recently used."""
        return iter(sorted(self._steps.values(), key=lambda step: step.used))

    @property
    def referenced_images(self) -> Iterable[ImageRecord]:
        """The images of all build steps. Their layers must not be deleted."""
        return [step.record for step in (*self._steps.values(), *self._protected)]

    async def find(self, key: str, now: float) -> CachedStep | None:
        """Return the step with this key, and record that it is used.

        Return None if the step is missing or cannot be read.
        """
        known = self._steps.get(key)
        if known is None:
            return None
        self.on_use(known.record)
        step = known if known.config else await read_in_thread(self._read_again, known)
        if step is None:
            return None
        again = replace(step, used=now, uses=known.uses + 1)
        # A step that was removed from the cache meanwhile is not in `_noted`, and is added again.
        if now - self._noted.get(key, 0.0) > _NOTED_S:
            await self.add(again)
        else:
            self._steps[key] = again
        return again

    def find_by_image(self, ref: str) -> CachedStep | None:
        """Return the step whose image has this id, or None.

        The beginning of the id is enough if only one image matches.
        """
        prefix = f"sha256:{ref.removeprefix('sha256:')}"
        every = (*self._protected, *self._steps.values())
        found = {step.record.id: step for step in every if step.record.id.startswith(prefix)}
        if len(found) != 1 or len(prefix) < len("sha256:") + 2:
            return None
        step = next(iter(found.values()))
        return step if step.config else self._read_again(step)

    async def add(self, step: CachedStep) -> None:
        """Add the result of a build step. `save` writes it to disk."""
        self._steps[step.key] = self._unsaved[step.key] = step
        self._noted[step.key] = step.used

    async def save(self) -> None:
        """Write the new results of build steps to disk. After an error, call it again later."""
        async with self._writing:
            steps, self._unsaved = self._unsaved, {}
            try:
                if steps:
                    await run_in_thread_shielded(self._write, list(steps.values()))
            except BaseException:
                kept = {key: step for key, step in steps.items() if key in self._steps}
                self._unsaved = kept | self._unsaved
                raise

    def _write(self, steps: list[CachedStep]) -> None:
        self._sync_store()  # first sync the layers that the steps refer to
        for step in steps:
            atomic_files.replace(self._directory / step.key, state_files.encode(step), sync=False)

    async def remove(self, step: CachedStep) -> None:
        for steps in (self._steps, self._unsaved, self._noted):
            steps.pop(step.key, None)
        async with self._writing:  # `save` may be writing the step at the moment
            await run_in_thread_shielded((self._directory / step.key).unlink, True)

    @contextlib.contextmanager
    def pin_layers(self, step: CachedStep) -> Iterator[None]:
        """Protect the layers of a step from deletion within this context.

        This is for a step that is not in the cache. The layers of steps in the cache are always
        protected.
        """
        self._protected.append(step)
        try:
            yield
        finally:
            self._protected.remove(step)
