"""Creates, mounts and removes a node's volumes: local directories, and those of drivers."""

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import AsyncIterator, Callable, Container, Iterable
from functools import partial
from pathlib import Path
from weakref import WeakValueDictionary

import msgspec

from common.asyncio_tasks import read_in_thread, run_in_own_thread, run_in_thread_shielded
from common.clock import Clock
from common.disk.disk_usage import disk_usage
from common.errors import Conflict, Invalid, NotFound, ShoalError
from common.ids import IdGenerator
from common.protocol.local_volumes import VolumeCopyMetadata
from worker.background_tasks import BackgroundTasks
from worker.volumes import local_driver_options, mount
from worker.volumes.api_json import (
    ANONYMOUS,
    LOCAL,
    Filters,
    Rows,
    Volume,
    VolumeJson,
    filter_volumes,
    status_warnings,
    volume_json,
)
from worker.volumes.cancellation_shield import run_uninterrupted
from worker.volumes.change_reports import VolumeReportFeed, to_reported_volume
from worker.volumes.corrupt_metadata import MetadataLossKind
from worker.volumes.directories import DATA, VolumeDirectories
from worker.volumes.disk_errors import translate_disk_errors
from worker.volumes.driver_registry import DriverRegistry
from worker.volumes.per_copy_metadata import PerCopyMetadataStore
from worker.volumes.populate_from_image import is_empty
from worker.volumes.project_files import project_file_record
from worker.volumes.validation import (
    check_new_volume,
    check_same_config,
    check_usable,
    reusable_record,
)
from worker.volumes.volume_mounts import VolumeMounts

_FILLER = "filling"  # recorded as a volume's user while an image's files are copied into it

_log = logging.getLogger(__name__)

Names = list[str]
Publish = Callable[[str, str, str, dict[str, str]], None]


class VolumeService:
    """All volumes of a node.

    `in_use(name)` returns the ids of the containers that use a volume.
    """

    def __init__(
        self,
        root: Path,
        clock: Clock,
        ids: IdGenerator,
        publish: Publish,
        in_use: Callable[[str], list[str]],
        plugged: DriverRegistry | None = None,
    ) -> None:
        self._directories = VolumeDirectories(root)
        # For volumes that still have the mark of `populate_guard`: the function that removes the
        # mark.
        self._unfinished: dict[str, Callable[[str], None]] = {}
        self._finishing = asyncio.Lock()
        self._clock = clock
        self._ids = ids
        self._publish = publish
        self.feed = VolumeReportFeed()
        self.on_gone: Callable[[str], None] = lambda _: None  # a volume was removed or renamed
        self._in_use = in_use
        self._volumes: dict[str, Volume] = {}
        self._marks = PerCopyMetadataStore(root)
        self._marked: set[str] = set()  # names of volumes that are removed with their container
        self._plugged = plugged or DriverRegistry((), ids, (), BackgroundTasks())
        self._mounts = VolumeMounts(root, self._plugged)
        self._uses: Counter[str] = Counter()  # how often `acquire` was called for each volume
        # One lock for each volume that is being created, renamed or removed, or into which an
        # image's files are copied.
        self._busy: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    def lock(self, name: str) -> asyncio.Lock:
        """Return the lock under which a volume is created, filled, renamed and removed."""
        return self._busy.setdefault(name, asyncio.Lock())

    def _report(self, *names: str) -> None:
        self.feed.record_change(
            {n: to_reported_volume(self._volumes.get(n), self._marks.get(n)) for n in names}
        )

    async def open(self) -> None:
        """Load the volumes from disk, and unmount those that no container uses.

        Unfinished volumes are removed, and so are local volumes that were only for a container that
        no longer exists.
        """
        # The engine does not change containers yet, so another thread can read them.
        self._volumes = await run_in_thread_shielded(self._directories.load_all, self._in_use)
        await run_in_thread_shielded(self._marks.load, self._volumes)
        for volume in [v for v in self._volumes.values() if v.lost is not MetadataLossKind.UNREAD]:
            try:
                await run_in_thread_shielded(self._clean_up, volume)
            except OSError as error:  # the next start of the daemon tries again
                _log.error("cannot clean up volume %s: %s", volume.name, error)
        self._report(*self._volumes)

    def _clean_up(self, volume: Volume) -> None:
        """Complete or undo what an earlier daemon left unfinished in the volume. Raises OSError.

        This function blocks: call it in a thread.
        """
        name = volume.name
        if self._in_use(name):  # keep the files, because the containers may have changed them
            self._unfinished[name] = self._directories.end_populating
        else:
            if not volume.is_plain_directory and volume.is_usable:
                mount.detach(self.path(name))
            self._unfinished[name] = self._directories.clear_partial_copy
        self._unfinished[name](name)
        del self._unfinished[name]
        if not self._is_abandoned(name):
            self.unmark_for_removal(name)
        elif volume.driver == LOCAL:
            self._directories.remove(name)
            del self._volumes[name]
            self._marks.remove(name)

    def _is_abandoned(self, name: str) -> bool:
        """Whether the volume was only for a container that does not exist (any more)."""
        is_needed = self._in_use(name) or self.is_protected(name)
        return not is_needed and self._directories.is_marked_for_removal(name)

    @contextlib.asynccontextmanager
    async def populate_guard(self, name: str) -> AsyncIterator[None]:
        """Within this context, let the caller copy an image's files into the volume.

        An empty volume without options or a driver is marked, so that an incomplete copy is removed
        after a crash. Only one caller at a time can copy files into a volume.
        """
        lock = self.lock(name)
        self._find(name)
        async with lock, self.keep_mounted((name,), _FILLER):
            others, uses = self._mounts.holders(name) - {_FILLER}, self._uses[name]
            empty = await run_in_own_thread(partial(is_empty, self.path(name)))
            # Mark only plain directories, because other volumes must not be emptied after a crash.
            marked = empty and self._find(name).is_plain_directory
            try:
                if marked:
                    await run_in_thread_shielded(self._directories.begin_populating, name)
                yield
            except BaseException:
                # Remove the incomplete copy. But keep the files if another container has run with
                # the volume meanwhile, because it may have changed them.
                if marked:
                    is_shared, directories = others or self._uses[name] != uses, self._directories
                    end = (
                        directories.end_populating if is_shared else directories.clear_partial_copy
                    )
                    self._unfinished[name] = end
                    with contextlib.suppress(OSError):  # the first error says more
                        await self._finish_filling(name)
                raise
            if marked:
                self._unfinished[name] = self._directories.end_populating
                await self._finish_filling(name)

    async def _finish_filling(self, name: str) -> None:
        """Remove the mark of `populate_guard`, if it is due. Raises OSError.

        Nobody may use the volume before: with the mark, the daemon's next start deletes its files.
        """
        if name in self._unfinished:
            async with self._finishing:
                if end := self._unfinished.get(name):
                    await run_in_thread_shielded(end, name)
                    self._unfinished.pop(name, None)

    def list(self, filters: Filters | None = None) -> Rows:
        """Return the local volumes that match `filters`, as Docker's API shows them."""
        local = [self._to_json(v) for v in self._volumes.values() if v.driver == LOCAL]
        return filter_volumes(local, filters or {}, self._in_use)

    async def list_with_drivers(
        self, filters: Filters, needed: Container[str] = ()
    ) -> tuple[Rows, tuple[str, ...]]:
        """Return all volumes that match `filters`, including volumes of drivers, and warnings.

        There is a warning for each corrupt volume, and for each driver that cannot list volumes.
        Kept volumes and those in `needed` are not dangling, even without a container.
        """
        others, troubles = await self._plugged.list_volumes(self._volumes)
        found = filter_volumes(
            [*self.list(), *others],
            filters,
            lambda name: name in needed or self.is_protected(name) or self._in_use(name),
        )
        return found, (*status_warnings(found), *troubles)

    async def inspect(self, name: str) -> VolumeJson:
        """Return a volume as Docker's API shows it.

        Raises NotFound, or Unavailable if its driver does not answer.
        """
        known = self._volumes.get(name)
        if known is not None and not known.is_usable:
            return self._to_json(known)
        driver = await self._driver_of(name)
        if driver == LOCAL:
            return self._to_json(self._find(name))
        return await self._plugged.inspect(driver, name, self._volumes.get(name))

    async def drivers(self) -> tuple[str, ...]:
        """Return the names of the volume drivers on this node."""
        return LOCAL, *await self._plugged.names()

    async def _driver_of(self, name: str) -> str:
        """Return the driver of a volume, even if this node has no record of the volume."""
        known = self._volumes.get(name)
        if known is not None and known.is_usable:
            return known.driver
        return await self._plugged.find_driver(name)

    @property
    def root(self) -> Path:
        """The directory that contains the directories of all volumes."""
        return self._directories.root

    def records(self) -> tuple[Volume, ...]:
        """Return the stored records of all volumes, sorted by name."""
        return tuple(self._volumes[name] for name in sorted(self._volumes))

    def get_record(self, name: str) -> Volume | None:
        """Return the stored record of a volume."""
        return self._volumes.get(name)

    def has(self, name: str) -> bool:
        """Whether this node has a record of the volume.

        Drivers may have volumes without a record here.
        """
        return name in self._volumes

    def _find(self, name: str) -> Volume:
        if name not in self._volumes:
            raise NotFound(f"get {name}: no such volume")
        return self._volumes[name]

    def path(self, name: str) -> Path:
        """Return the path of the volume's files."""
        return self._directories.root / self._find(name).name / DATA

    # --- what the cluster knows

    def is_protected(self, name: str) -> bool:
        """Whether a service counts on the volume, so that only `volume rm` may remove it."""
        return (mark := self._marks.get(name)) is not None and mark.is_kept

    async def protect_from_prune(self, name: str) -> None:
        """Set `is_kept` in the mark of a plain volume, because a task is about to mount it.

        If the disk refuses, this is only logged, and the next call tries again.
        """
        if not (name in self._volumes and self._volumes[name].is_plain_directory):
            return  # without waiting for the lock, which a driver may hold for long
        async with self._locked(name):
            if name in self._volumes:
                await self._marks.protect_from_prune(name)

    async def keep_anonymous(self, name: str, labels: dict[str, str]) -> None:
        """Turn an anonymous plain volume into a named one with `labels`. Raises OSError."""
        volume = self._volumes.get(name)
        if volume is None or ANONYMOUS not in volume.labels or not volume.is_plain_directory:
            return
        async with self._locked(name):
            if name not in self._volumes:
                return
            await self._marks.protect_from_prune(name)
            own = {key: value for key, value in volume.labels.items() if key != ANONYMOUS}
            volume = msgspec.structs.replace(volume, labels=own | labels)
            await run_in_thread_shielded(self._directories.save_record, volume)
            self._volumes[name] = volume

    async def protect_legacy_volumes(self, stamp: Path, in_cluster: bool) -> None:
        """At the first start after an upgrade, keep the named plain volumes of a cluster node.

        Release 0.3.0 wrote no marks, so a service may count on any of them. The leader clears the
        others once it has been upgraded, too. The file `stamp` exists after the first start.
        """
        if await read_in_thread(stamp.exists):
            return
        for volume in self.records() if in_cluster else ():
            if (
                volume.is_plain_directory
                and ANONYMOUS not in volume.labels
                and not self._marks.get(volume.name)
            ):
                await self.protect_from_prune(volume.name)
        if self._marks.are_persisted:
            with contextlib.suppress(OSError):  # the next start tries again
                await run_in_thread_shielded(stamp.touch)

    async def set_copy_metadata(self, name: str, mark: VolumeCopyMetadata) -> None:
        """Store the leader's mark of a volume, unless the volume is missing. Raises OSError."""
        async with self._locked(name):
            if name in self._volumes:
                await self._marks.write(name, mark)

    # --- what is mounted

    async def acquire(self, names: Iterable[str], holder: str) -> None:
        """Mount the volumes that have options or a driver, and record `holder` as their user.

        Raises ShoalError, OSError. After an error, call `release`, because some of the volumes may
        be mounted already.
        """
        for name in names:
            check_usable(self._volumes.get(name))
            await self._finish_filling(name)
            self._uses[name] += 1
            if volume := self._volumes.get(name):
                await self._mounts.acquire(volume, holder)

    def is_multi_node_safe(self, name: str) -> bool:
        """Whether it is harmless to mount the volume here while another node may have it.

        This is not so for a disk, and is unknown for the volume of a plugin.
        """
        volume = self._find(name)
        if volume.driver != LOCAL:
            return False
        wanted = local_driver_options.parse_mount_spec(volume.options)
        return wanted is None or wanted.is_quick_to_mount or wanted.is_remote

    def acquire_count(self, name: str) -> int:
        """Return how often `acquire` was called for the volume since the daemon's start.

        It is called when a container starts, and when the API reads or writes the volume's files.
        """
        return self._uses[name]

    async def release(self, names: Iterable[str], holder: str) -> None:
        """Record that `holder` does not need these volumes any more.

        Unmount the volumes that have no other users. Safe to repeat. Failures are logged.
        """
        for name in names:
            try:
                # Keep a volume that another container has used since it was marked for removal.
                if name in self._marked:
                    await run_in_thread_shielded(self.unmark_for_removal, name)
                if volume := self._volumes.get(name):
                    await self._mounts.release(volume, holder)
            except OSError as error:
                _log.error("cannot unmount volume %s: %s", name, error)

    @contextlib.asynccontextmanager
    async def keep_mounted(self, names: Iterable[str], holder: str) -> AsyncIterator[None]:
        """Keep the volumes mounted within this context."""
        names = tuple(names)
        try:
            await self.acquire(names, holder)
            yield
        finally:
            await self.release(names, holder)

    async def restore_holders(self, users: dict[str, Iterable[str]]) -> None:
        """Record the volumes of running containers, and unmount all others.

        `users` has the names of these volumes by container id. Called once, when the daemon starts.
        Volumes of drivers are also removed if they were only for a container that no longer exists.
        """
        self._mounts.restore_holders(users)
        for name, volume in list(self._volumes.items()):
            if volume.driver == LOCAL:
                await self.release((name,), "")
                await self._mounts.migrate_legacy_bind(volume)
            else:
                self._mounts.unmount_later(volume)
                if self._is_abandoned(name):
                    self._plugged.retry_removal(name, partial(self._remove, name, True))

    async def size(self, name: str) -> int:
        """Return the size of a plain directory's files in bytes; -1 for other volumes.

        Raises NotFound.
        """
        if not self._find(name).is_plain_directory:
            return -1
        return await read_in_thread(disk_usage, self.path(name))

    def container_ids(self, name: str) -> Names:
        """Return the ids of the containers that use the volume."""
        return self._in_use(name)

    def _to_json(self, volume: Volume) -> VolumeJson:
        return volume_json(volume, str(self._directories.root / volume.name / DATA))

    async def create(
        self,
        name: str = "",
        *,
        driver: str = "",
        opts: dict[str, str] | None = None,
        labels: dict[str, str] | None = None,
        pending: bool = False,
        sync: bool = True,
        renew: bool = False,
        as_is: bool = False,
    ) -> VolumeJson:
        """Create a volume, or return the existing volume with this name.

        `opts` are options for the driver. For local volumes, they say what to mount
        (`local_driver_options.py`). Without `driver`, the driver is the one that has a volume of
        this name, or else local. Raises ShoalError, such as Conflict if the volume exists, but
        cannot be used like this.

        `pending`: the volume is for a container that is being created. If that fails, the volume is
        removed, unless `unmark_for_removal` was called. `sync`: wait until the record is on the
        disk. `renew`: if the record of an existing volume is lost, write a new one with these
        options. `as_is`: use an existing volume even if its options are different, as Docker does.
        """
        own = dict(labels or {})
        if not name:
            name, driver = self._ids.new_hex(64), driver or LOCAL
            own[ANONYMOUS] = ""
        async with self.lock(name):
            driver = driver.removesuffix(":latest") or await self._driver_of(name)
            found, given = self._volumes.get(name), dict(opts or {})
            check_new_volume(name, driver, given)
            known = reusable_record(found, renew, bool(given) or driver != LOCAL)
            if known is not None:
                check_same_config(known, driver, given, as_is)
            if known is not None and known.driver == LOCAL:
                return self._to_json(known)
            since = found.created_at if found is not None else self._clock.now()
            volume = known or Volume(
                name=name, created_at=since, labels=own, options=given, driver=driver
            )
            if found is not None and not found.is_usable:
                await self._mounts.clear_stale_mount(volume)
            drivers = self._plugged.drivers if driver != LOCAL else None
            missing = drivers is not None and await drivers.inspect_volume(driver, name) is None
            if known is None and pending:
                # Store the record first, so that this node knows the volume even after a crash.
                await self._store(volume, pending, sync)
            if drivers is not None and missing:
                try:
                    await drivers.create_volume(driver, name, volume.options)
                except Invalid:
                    if known is None and pending:
                        await run_in_thread_shielded(self._directories.remove, name)
                    raise
            if known is None:
                await run_uninterrupted(self._add(volume, pending, sync))
            return self._to_json(volume)

    async def _add(self, volume: Volume, is_stored: bool, sync: bool) -> None:
        if not is_stored:
            await self._store(volume, False, sync)
        self._volumes[volume.name] = volume
        self._report(volume.name)
        self._publish("volume", "create", volume.name, {"driver": volume.driver})

    async def _store(self, volume: Volume, pending: bool, sync: bool) -> None:
        with translate_disk_errors(f"create volume {volume.name}"):
            await run_in_thread_shielded(self._directories.create, volume, pending, sync)

    def unmark_for_removal(self, name: str) -> None:
        """Remove the mark of `create` or `mark_for_removal`, so that the volume stays.

        This function blocks: call it in a thread.
        """
        self._directories.unmark_for_removal(name)
        self._marked.discard(name)

    def mark_for_removal(self, name: str) -> None:
        """Mark the volume, so that it is removed with its container, even if the daemon crashes.

        This function blocks: call it in a thread.
        """
        self._directories.mark_for_removal(name)
        self._marked.add(name)

    async def commit_incoming(self, name: str, move_id: str) -> None:
        """Turn the checked copy from a `volume move` into the volume `name`. Safe to repeat.

        Raises Conflict if there is no copy, or if another volume with this name was created
        meanwhile.
        """
        async with self._locked(name):
            if name in self._volumes:
                if await read_in_thread(self._directories.read_move_id, name) == move_id:
                    return
                raise Conflict(f"a volume {name} was created here during the move; remove it")
            await run_uninterrupted(self._place(name, move_id))

    async def _place(self, name: str, move_id: str) -> None:
        volume = await run_in_thread_shielded(self._directories.commit_incoming, move_id)
        if volume is None:
            raise Conflict(f"the copy of volume {name} is gone from this node")
        self._volumes[name] = volume
        if volume.is_plain_directory:  # the leader's mark comes later
            await self._marks.protect_from_prune(name)
        self._publish("volume", "create", name, {"driver": LOCAL})

    async def rename(self, name: str, new_name: str) -> None:
        """Rename a local volume. Safe to repeat.

        Raises NotFound, Conflict if `new_name` is taken, and OSError.
        """
        async with self._locked(name, new_name):
            if name not in self._volumes and new_name in self._volumes:
                return
            volume = self._find(name)
            if new_name in self._volumes:
                raise Conflict(f"volume {new_name} already exists; remove it")
            await run_uninterrupted(self._rename(volume, new_name))

    async def swap(self, name: str, new: str, old: str) -> None:
        """Rename volume `name` to `old`, and volume `new` to `name`.

        The volume `new` also gets the labels of the volume that it replaces. If `name` exists and
        `new` does not, nothing changes, so a call can be repeated. Raises NotFound if neither
        exists, and Conflict if all three exist.
        """
        async with self._locked(name, new, old):
            if new not in self._volumes:
                self._find(name)
                return
            if name in self._volumes and old in self._volumes:
                raise Conflict(f"volume {old} already exists; remove it")
            await run_uninterrupted(self._swap(name, new, old))

    async def _swap(self, name: str, new: str, old: str) -> None:
        await run_in_thread_shielded(
            project_file_record.note_restore,
            self.root / name / project_file_record.FILE_NAME,
            self.root / new / project_file_record.FILE_NAME,
        )
        if name in self._volumes:
            await self._rename(self._volumes[name], old)
        volume = self._volumes[new]
        labels = self._volumes.get(old, volume).labels
        await self._rename(msgspec.structs.replace(volume, labels=labels), name)
        if volume.is_plain_directory:  # as in `_place`
            await self._marks.protect_from_prune(name)

    @contextlib.asynccontextmanager
    async def _locked(self, *names: str) -> AsyncIterator[None]:
        """Within this context, nobody else creates, renames or removes these volumes.

        The leader learns of their changes together, at the end.
        """
        async with contextlib.AsyncExitStack() as stack:
            for name in sorted(set(names)):  # sorted, so that two callers never wait for each other
                await stack.enter_async_context(self.lock(name))
            stack.callback(self._report, *names)
            yield

    async def _rename(self, volume: Volume, name: str) -> None:
        await self._finish_filling(volume.name)
        renamed = await run_in_thread_shielded(self._directories.rename, volume, name)
        self._volumes[name] = renamed
        del self._volumes[volume.name]
        self._marks.rename(volume.name, name)
        self.on_gone(volume.name)
        self._publish("volume", "destroy", volume.name, {"driver": LOCAL})
        self._publish("volume", "create", name, {"driver": LOCAL})

    async def remove(self, name: str, force: bool = False) -> None:
        """Remove a volume. Raises Conflict if a container uses it.

        Without `force`, a missing volume raises NotFound. With `force`, this node forgets the
        volume even if the driver fails to remove it. But if the volume was created for a single
        container, this node does not forget it, and asks the driver again later.
        """
        try:
            await self._remove(name, force)
        except ShoalError as error:
            if isinstance(error, Conflict) or not (force and self._is_abandoned(name)):
                raise
            self._plugged.retry_removal(name, partial(self._remove, name, True))

    async def prune(self, name: str) -> None:
        """Remove a volume. Raises NotFound, and Conflict if it is in use or kept."""
        await self._remove(name, False, unless_kept=True)

    async def _remove(self, name: str, force: bool, unless_kept: bool = False) -> None:
        async with self.lock(name):
            if unless_kept and self.is_protected(name):
                raise Conflict(f"remove {name}: a service needs the volume")
            driver = await self._driver_of(name)
            if driver == LOCAL:
                if name not in self._volumes and force:
                    return
                self._find(name)
            if users := self._in_use(name):
                raise Conflict(f"remove {name}: volume is in use - [{', '.join(users)}]")
            if driver != LOCAL:
                await self._remove_at_driver(driver, name, force)
            if name in self._volumes:
                with translate_disk_errors(f"remove volume {name}"):
                    await run_in_thread_shielded(self._mounts.unmount_for_removal, name)
                    await run_uninterrupted(self._delete(name))
        self._publish("volume", "destroy", name, {"driver": driver})

    async def _delete(self, name: str) -> None:
        volume = self._volumes.pop(name)
        try:
            await run_in_thread_shielded(self._directories.remove, name)
        except OSError:
            self._volumes[name] = volume
            raise
        del self._uses[name]
        self._unfinished.pop(name, None)
        self._marked.discard(name)
        self._marks.remove(name)
        self._report(name)
        self.on_gone(name)

    async def _remove_at_driver(self, driver: str, name: str, force: bool) -> None:
        try:
            known = self._volumes.get(name)
            # Complete a corrupt record, because the driver has just said that it has the volume.
            if known is not None and not known.is_usable:
                found = msgspec.structs.replace(known, driver=driver, lost=MetadataLossKind.NOTHING)
                self._volumes[name] = found
                self._report(name)
            if volume := self._volumes.get(name):
                await self._mounts.try_unmount(volume)
            await self._plugged.drivers.remove_volume(driver, name)
        except ShoalError as error:
            if not force or self._is_abandoned(name):
                raise
            _log.warning("the driver of volume %s may still have the volume: %s", name, error)
