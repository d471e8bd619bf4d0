"""Mounts and unmounts the cluster's volumes on this node, through their plugins.

csi/ID/volume.json   the volume's plugin; written first, so that a later daemon can unmount the
                     volume; with a copy (common/disk/state_files.py)
csi/ID/staged        a directory for the plugin's own use, if it asks for one
csi/ID/published     the volume: a directory, or a block device

The managers tell the node which volumes it needs. For each volume, there is at most one call to its
plugin at a time. Failed calls are repeated, and the time between two tries doubles. After a restart
of the daemon, the plugins are asked to mount the needed volumes again, which changes nothing if
they are still mounted.
"""

import asyncio
import contextlib
import errno
import logging
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path

import msgspec

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.backoff import Backoff
from common.csi.client import CSIPlugins
from common.disk import lookup, state_files
from common.errors import Conflict, NotFound, ShoalError
from common.model.node import NodeCSIInfo
from common.model.task import Task
from common.model.volume import AccessMode
from common.protocol.cluster_volumes import NodeVolume, NodeVolumes, VolumesUnmounted
from common.waiting import wait_for_event
from worker.volumes import csi_node, mount
from worker.volumes.mount import contains_mounts
from worker.volumes.stale_mounts import remove_stale_mounts

log = logging.getLogger(__name__)

RETRY_MIN_S = 0.1
RETRY_MAX_S = 600.0
WAIT_S = 300.0  # maximum time in seconds that a new task waits for its volumes
# Before the node connects to a manager, it waits at most this many seconds for the plugins.
PLUGINS_WAIT_S = 2.0
_META = "volume.json"

Send = Callable[[VolumesUnmounted], Awaitable[None]]


class MountedVolume(msgspec.Struct, frozen=True):
    """The path of a mounted volume on this node."""

    path: str
    is_block: bool


class _MountRecord(msgspec.Struct, frozen=True):
    """The record of a volume, with the data that is needed to unmount the volume."""

    driver: str
    volume_id: str


class _VolumeState:
    """The state of one volume on this node.

    `is_mounted` is None until the plugin has mounted or unmounted the volume, and again after the
    mount was lost. It is also None during a call to the plugin, and after one that has failed,
    which may have done half of its work.
    """

    def __init__(self, volume: NodeVolume) -> None:
        self.volume = volume
        self.is_wanted = False
        self.is_mounted: bool | None = None
        self.has_mount = False  # whether the plugin has made a mount at the volume's path
        self.is_worked_on = False
        self.error = ""
        # Set to try again immediately, for example when the managers want another state.
        self.news = asyncio.Event()


class ClusterVolumes:
    """The cluster's volumes on this node.

    The node creates a new object each time that it joins a cluster.
    """

    def __init__(
        self, directory: Path, plugins: CSIPlugins, in_use: Callable[[str], bool] = lambda _: False
    ) -> None:
        """Prepare the volumes; `run` begins the work.

        `in_use` returns whether a container still uses the volume at a path.
        """
        self._directory = directory
        self._plugins = plugins
        self._in_use = in_use
        self._info = csi_node.CsiNodeInfoCache(plugins)
        self._plugins_asked = asyncio.Event()  # set when all plugins were asked for this node's id
        self._places: dict[str, _VolumeState] = {}
        self._group: asyncio.TaskGroup | None = None
        # Wakes the callers that wait for a volume. At each mount, and at each list from a manager,
        # this event is set, and a new one replaces it.
        self._changed = asyncio.Event()
        self._is_told = False  # whether a manager has already sent a list of volumes
        # Ids of unmounted volumes that were not reported to a manager yet.
        self._unmounted: dict[str, None] = {}
        self._to_tell = asyncio.Event()

    @property
    def csi_node_info(self) -> tuple[NodeCSIInfo, ...]:
        """The ids and the location of this node, as reported by the plugins."""
        return self._info.all

    async def run(self) -> None:
        """Mount and unmount volumes, until cancelled. After that, mounted volumes stay mounted.

        Also ask the plugins regularly for this node's ids and location.
        """
        async with asyncio.TaskGroup() as group:
            self._group = group
            # Volumes of an earlier daemon stay mounted until a manager sends the list of volumes.
            for id, meta in (await read_in_thread(_leftovers, self._directory)).items():
                self._places.setdefault(id, _VolumeState(_volume(id, meta)))
            while True:
                if await self._info.query_plugins():
                    for place in self._places.values():
                        place.news.set()  # do not delay volumes that waited for the new plugin
                self._plugins_asked.set()
                await asyncio.sleep(csi_node.CHECK_S)

    async def wait_for_plugins(self) -> None:
        """Wait until all plugins have answered or failed once, but at most PLUGINS_WAIT_S seconds.

        If a plugin is missing in `csi_node_info`, managers assume that it does not run any more.
        """
        await wait_for_event(self._plugins_asked, PLUGINS_WAIT_S)

    # Methods for messages of managers

    def apply_assignments(self, said: NodeVolumes) -> None:
        """Accept a manager's list of the volumes that this node has to mount or unmount.

        Volumes on this node that are not in the list are unmounted, too.
        """
        wanted = {volume.id: volume for volume in said.mounted}
        told = {volume.id: volume for volume in said.leaving} | wanted
        for id, place in self._places.items():
            told.setdefault(id, place.volume)
        for id, volume in told.items():
            place = self._places.setdefault(id, _VolumeState(volume))
            place.volume, place.is_wanted = volume, id in wanted
            place.news.set()
            self._begin(place)
        self._is_told = True
        self._wake()

    async def report_unmounts(self, send: Send) -> None:
        """Tell the manager which volumes were unmounted, until cancelled.

        If the connection ends before such a message arrives, the next manager asks the node to
        unmount these volumes again.
        """
        while True:
            await self._to_tell.wait()
            self._to_tell.clear()
            ids, self._unmounted = tuple(self._unmounted), {}
            if ids:
                await send(VolumesUnmounted(ids=ids))

    # Methods for tasks

    async def wait_until_mounted(self, task: Task, most_s: float = WAIT_S) -> None:
        """Wait until all volumes of `task` are mounted. Raises Conflict after `most_s` seconds."""
        await self._mount_lost_again(task)
        try:
            async with asyncio.timeout(most_s):
                while self._missing(task):
                    await self._changed.wait()
        except TimeoutError as error:
            if missing := self._missing(task):  # a volume may have been mounted at the last moment
                source, why = missing[0]
                raise Conflict(f"volume {source} was not mounted in time: {why}") from error

    async def wait_until_remounted(self, task: Task) -> None:
        """Wait, without a timeout, for the volumes of a task that already has a container.

        After a reboot, the plugins may have to be started first. Raises NotFound if the managers do
        not give this node a volume any more.
        """
        await self._mount_lost_again(task)
        while self._missing(task):
            wanted = {id for id, place in self._places.items() if place.is_wanted}
            gone = [each.source for each in task.volumes if each.id not in wanted]
            if gone and self._is_told:
                raise NotFound(f"volume {gone[0]} is not on this node any more: it was removed")
            await self._changed.wait()

    async def _mount_lost_again(self, task: Task) -> None:
        """Mount volumes of `task` again if their mounts were lost when their plugin ended.

        Otherwise, the task would write to this node's own disk.
        """
        for id in {each.id for each in task.volumes}:
            place = self._places.get(id)
            if place is None or not place.is_mounted or not place.is_wanted:
                continue
            if await self._is_lost(place) and place.is_mounted and place.is_wanted:
                log.warning("volume %s: its mount is lost; mounting it again", place.volume.name)
                place.is_mounted = None
                self._begin(place)

    async def _is_lost(self, place: _VolumeState) -> bool:
        """Return whether the volume's mount is lost. Unmount it if its server is gone."""
        directory = self._directory / place.volume.id
        if await remove_stale_mounts(directory):
            return True
        published = directory / csi_node.PUBLISHED
        return place.has_mount and not await read_in_thread(mount.is_mounted, published)

    def mounts_for_task(self, task: Task) -> dict[str, MountedVolume]:
        """Return the mounted volumes of `task`, by their paths in the container.

        Raises Conflict if one of them cannot be used now.
        """
        if missing := self._missing(task):
            raise Conflict(f"volume {missing[0][0]} is not mounted any more")
        return {each.target: self._mounted(each.id) for each in task.volumes}

    def _missing(self, task: Task) -> list[tuple[str, str]]:
        """Return the volumes that `task` cannot use now: their names, and the reasons.

        They are not mounted, or the managers want them to be unmounted.
        """
        found = [(each.source, self._places.get(each.id)) for each in task.volumes]
        return [
            (source, _why(place))
            for source, place in found
            if place is None or not (place.is_wanted and place.is_mounted)
        ]

    def _mounted(self, id: str) -> MountedVolume:
        is_block = self._places[id].volume.access_mode.block_volume is not None
        return MountedVolume(str(self._directory / id / csi_node.PUBLISHED), is_block)

    def _wake(self) -> None:
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()

    # Mounting and unmounting

    def _begin(self, place: _VolumeState) -> None:
        assert self._group is not None, "`run` comes before"
        if not place.is_worked_on:
            place.is_worked_on = True
            self._group.create_task(self._work(place), name="cluster volume")

    async def _work(self, place: _VolumeState) -> None:
        """Mount or unmount a volume until its state is the one that managers want."""
        backoff = Backoff(RETRY_MIN_S, RETRY_MAX_S)
        while place.is_mounted is not place.is_wanted:
            place.news.clear()
            try:
                await self._step(place)
                place.error = ""
                backoff.reset()
            except (ShoalError, OSError) as error:
                place.error = str(error)
                log.warning("volume %s: %s", place.volume.name, error)
                await wait_for_event(place.news, backoff.next_delay_s())
        place.is_worked_on = False
        if not place.is_wanted:
            del self._places[place.volume.id]
            self._unmounted[place.volume.id] = None
            self._to_tell.set()

    async def _step(self, place: _VolumeState) -> None:
        volume, directory = place.volume, self._directory / place.volume.id
        if place.is_wanted:
            place.is_mounted = None
            await remove_stale_mounts(directory)  # otherwise, the plugin would fail
            await run_in_thread_shielded(
                _prepare, directory, _MountRecord(volume.driver, volume.volume_id)
            )
            await csi_node.mount(self._plugins, volume, directory)
            published = directory / csi_node.PUBLISHED
            place.has_mount = await read_in_thread(mount.is_mounted, published)
            if not place.has_mount and await read_in_thread(_is_directory, published):
                # Tasks would write to this node's own directory, which a reboot empties.
                raise Conflict(
                    f"plugin {volume.driver} reported success, but nothing is mounted at "
                    f"{published}; if it runs in a container, start this with "
                    f"-v {self._directory}:{self._directory}:rshared"
                )
            place.is_mounted = True
            self._wake()
            return
        if self._in_use(str(directory / csi_node.PUBLISHED)):
            raise Conflict("a container still uses it")
        place.is_mounted = None
        await _unmount_and_remove(
            self._plugins, directory, _MountRecord(volume.driver, volume.volume_id)
        )
        place.is_mounted = False


async def unmount_all(directory: Path, plugins: CSIPlugins) -> None:
    """Unmount all volumes in `directory`, because this node has left the cluster.

    If a plugin fails now, the volume is unmounted when this node is in a cluster again.
    """

    async def one(id: str, meta: _MountRecord) -> None:
        try:
            await _unmount_and_remove(plugins, directory / id, meta)
        except (ShoalError, OSError) as error:
            log.warning(
                "cannot unmount volume %s of the cluster that this node left: %s", id, error
            )

    found = await read_in_thread(_leftovers, directory)
    await asyncio.gather(*(one(id, meta) for id, meta in found.items()))


async def _unmount_and_remove(plugins: CSIPlugins, directory: Path, meta: _MountRecord) -> None:
    """Let the plugin unmount the volume. Then remove the volume's directory.

    Raises ShoalError, OSError.
    """
    await csi_node.unmount(plugins, meta.driver, meta.volume_id, directory)
    await run_in_thread_shielded(_clear, directory)


def _why(place: _VolumeState | None) -> str:
    """Return the reason why a task cannot use a volume now."""
    if place is None or not (place.is_wanted or place.error):
        return "no manager has given it to this node"
    return place.error or f"plugin {place.volume.driver} is still mounting it"


def _volume(id: str, meta: _MountRecord) -> NodeVolume:
    return NodeVolume(
        id=id, name=id, driver=meta.driver, volume_id=meta.volume_id, access_mode=AccessMode()
    )


def _leftovers(directory: Path) -> dict[str, _MountRecord]:
    """Return the volumes that an earlier daemon may have mounted, by id.

    A corrupt record is renamed. Its volume stays mounted until a manager's list contains it.
    """
    found = {}
    for each in _inside(directory):
        path = each / _META
        try:
            found[each.name] = state_files.read(path, _parse)
        except FileNotFoundError:
            continue  # the volume was not mounted yet, or is already unmounted
        except state_files.CorruptFile as error:
            remedy = f"The volume stays mounted under {each} until a manager names it again."
            for damaged in (path, each / f"{_META}{state_files.COPY}"):
                if lookup.exists(damaged):
                    state_files.quarantine(damaged, error, remedy)
        except OSError as error:
            log.error("cannot read %s, so that volume stays mounted: %s", path, error)
    return found


def _parse(data: bytes) -> _MountRecord:
    return state_files.decode(data, _MountRecord)


def _inside(directory: Path) -> Iterable[Path]:
    try:
        return list(directory.iterdir())
    except FileNotFoundError:
        return ()


def _prepare(directory: Path, meta: _MountRecord) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    for each in (directory.parent, directory):
        each.chmod(0o700)  # other users must not reach the files of volumes
    state_files.create(directory / _META, state_files.encode(meta), sync=False)
    # Remove a file or directory from before a reboot, because a plugin could take it for the
    # mounted volume. Do not access a mounted volume, because its server may not answer.
    if not contains_mounts(directory):
        with contextlib.suppress(OSError):
            _remove(directory / csi_node.PUBLISHED)


def _is_directory(place: Path) -> bool:
    """Whether `place` is a directory, and not a link or a device, which need no mount."""
    return not lookup.is_symlink(place) and lookup.is_dir(place)


def _remove(place: Path) -> None:
    """Remove an empty directory, or a file over which a device was mounted. Raises OSError."""
    with contextlib.suppress(FileNotFoundError, NotADirectoryError):
        place.rmdir()
    place.unlink(missing_ok=True)


def _clear(directory: Path) -> None:
    """Remove the directory of an unmounted volume.

    Raises Conflict if something is still mounted there.
    """
    if contains_mounts(directory):
        raise Conflict(f"the plugin has left something mounted in {directory}")
    for name in (csi_node.PUBLISHED, csi_node.STAGED):
        _remove(directory / name)
    state_files.remove(directory / _META)
    for name in (f".{_META}", f".{_META}.new"):  # a crash may have left these files
        (directory / name).unlink(missing_ok=True)
    try:
        directory.rmdir()
    except FileNotFoundError:
        return
    except OSError as error:
        if error.errno != errno.ENOTEMPTY:  # a renamed corrupt record may remain
            raise
