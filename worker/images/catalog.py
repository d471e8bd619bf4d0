"""Knows the names and configurations of a node's images. Only it changes the store's index."""

import asyncio
import contextlib
import errno
import json
import logging
import time
from collections.abc import Callable, Iterator, Sequence

import msgspec

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.docker.image_reference import Reference
from common.errors import Conflict, Invalid, NotFound, ShoalError, Unavailable
from common.reason_codes import Reason
from worker.images.store import tags
from worker.images.store.build_cache import BuildCache
from worker.images.store.content_store import ContentStore, DiskFull
from worker.images.store.image import Image, ParsedImageConfig, assemble_image, parse_image_config
from worker.images.store.index import ImageRecord

# type, action, id and attributes of an event
Events = Callable[[str, str, str, dict[str, str]], None]
AGAIN = "pull or load it again, or build it with --no-cache"

log = logging.getLogger(__name__)


class ImageCatalog:
    """The index of the image store, together with the configuration of each image."""

    def __init__(
        self,
        store: ContentStore,
        build_cache: BuildCache,
        events: Events | None,
        on_use: Callable[[str], None],
    ) -> None:
        self._store = store
        self._build_cache = build_cache
        self._events = events
        self._on_use = on_use
        build_cache.on_use = store.pin
        self._details: dict[str, ParsedImageConfig] = {}
        self._unread: set[str] = set()  # ids of images whose configuration is lost
        self._writing = asyncio.Lock()

    def open(self) -> None:
        """Read the configurations of all images. Call it in a thread: it blocks."""
        self._details = {id: self._read(record) for id, record in self._store.index.images.items()}

    def _read(self, record: ImageRecord) -> ParsedImageConfig:
        """Return the image's configuration.

        If the configuration is lost, restore it from the build cache. If that is not possible,
        return an empty configuration, so that containers can still use the image.
        """
        try:
            return parse_image_config(self._store.read_blob(record.id), record.id)
        except (OSError, Invalid) as error:
            if (
                step := self._build_cache.find_by_image(record.id)
            ) is not None:  # the image was built here
                # If the disk is full or read-only, the next start of the daemon tries again.
                with contextlib.suppress(DiskFull, OSError):
                    self._store.put_blob(step.config.encode())
                    log.warning(
                        "restored the configuration of image %s from the build cache: nothing is "
                        "missing",
                        self.display_name(record),
                    )
                return parse_image_config(step.config.encode(), record.id)
            log.warning(
                "cannot read the configuration of image %s (%s); %s",
                self.display_name(record),
                error,
                AGAIN,
            )
            self._unread.add(record.id)
            layers = [layer.diff_id for layer in record.layers]
            return parse_image_config(
                json.dumps({"rootfs": {"diff_ids": layers}}).encode(), record.id
            )

    def get_record(self, ref: str) -> ImageRecord:
        """Return the record of an image, or of a build step's result. Raises NotFound, Invalid."""
        try:
            record = tags.find_image(self._store.index, ref).record
        except NotFound:
            step = self._build_cache.find_by_image(ref)
            if step is None:
                raise
            record = step.record
        self._store.pin(record)
        return record

    def is_damaged(self, record: ImageRecord) -> bool:
        """Whether the image has lost its configuration or a layer."""
        return record.id in self._unread or bool(self._store.find_missing_layer(record))

    def display_name(self, record: ImageRecord) -> str:
        """Return a name of an image, or its id if it has none."""
        return next(iter(tags.image_names(self._store.index.tags, record.id)), record.id)

    def to_image(self, record: ImageRecord) -> Image:
        index = self._store.index
        shown, digests = (
            tags.image_names(table, record.id) for table in (index.tags, index.digests)
        )
        return assemble_image(record, self.parsed_config(record), shown, digests)

    def parsed_config(self, record: ImageRecord) -> ParsedImageConfig:
        """Return the contents of an image's configuration. Raises NotFound."""
        if record.id in self._details:
            return self._details[record.id]
        step = self._build_cache.find_by_image(record.id)
        if step is None:
            raise NotFound(f"No such image: {record.id}", reason=Reason.IMAGE_MISSING)
        return parse_image_config(step.config.encode(), record.id)

    async def add(
        self, record: ImageRecord, named: Sequence[Reference], built: str | None = None
    ) -> None:
        """Add or update an image whose files are in the store, and give it the names `named`."""
        self._on_use(record.id)
        with explain_missing_files():
            raw = await read_in_thread(self._store.read_blob, record.id)
        found = parse_image_config(raw, named[0].familiar_name if named else record.id)
        async with self._writing:
            # Set the details while this method has the lock. Otherwise, a `remove` that runs at the
            # same time could delete them again.
            self._details[record.id] = found
            self._unread.discard(record.id)
            if tags.adds_new_tag(self._store.index, record, named):
                record = msgspec.structs.replace(record, tagged=time.time())
            index = tags.add_image(self._store.index, record, named, built)
            if index != self._store.index:
                await run_in_thread_shielded(self._store.save_index, index)

    async def remove(
        self,
        ref: str,
        force: bool,
        in_use: Callable[[str], Sequence[str]],
        running: Callable[[str], bool],
        pulled_only: bool,
    ) -> tuple[str, tags.UntagResult]:
        """Change the index for `ImageService.remove`. Return the image id, and what was removed."""
        async with self._writing:
            before = self._store.index
            found = tags.find_image(before, ref)
            image = found.record.id
            if pulled_only and not found.record.pulled:
                raise Conflict(f"image {self.display_name(found.record)} cannot be pulled again")
            removal = tags.untag_image(before, found, in_use(image), force, running(image))
            # Replace the index before it is written to disk, so that nobody begins to use the image
            # meanwhile.
            self._store.index = removal.index
            try:
                await run_in_thread_shielded(self._store.save_index_after_removal, removal.index)
            except (ShoalError, OSError):
                self._store.index = before
                raise
            if removal.deleted:
                self._details.pop(found.record.id, None)
        return image, removal

    def publish_event(self, action: str, actor: str, attributes: dict[str, str]) -> None:
        """Publish an event.

        If `actor` is the id or name of an existing image, the event contains the image's labels, so
        that clients can filter by them.
        """
        if self._events is None:
            return
        labels = None
        with contextlib.suppress(NotFound):
            labels = self.parsed_config(
                tags.find_image(self._store.index, actor).record
            ).config.labels
        self._events("image", action, actor, {**(labels or {}), **attributes})


@contextlib.contextmanager
def explain_missing_files() -> Iterator[None]:
    """Turn the error for a lost file of an image into an error that says what to do."""
    try:
        yield
    except FileNotFoundError as error:
        raise NotFound(
            f"a file of the image is missing or damaged: {error.filename}; {AGAIN}"
        ) from error
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        raise Unavailable(f"the disk cannot read a file of the image: {error}") from error
