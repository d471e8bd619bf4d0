"""Answers the leader's requests about the local volumes of this node."""

import asyncio
import contextlib
import itertools
import logging
import os
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from functools import partial
from typing import TypeVar

import aiohttp

from common.asyncio_tasks import (
    cancel_and_wait,
    read_in_thread,
    run_in_own_thread,
    run_in_thread_shielded,
)
from common.disk.disk_space import read_disk_space
from common.disk.disk_usage import DirectoryUsage, measure_directory
from common.errors import Conflict, NotFound, NotSupported, ShoalError, describe_error
from common.protocol.backups import BackupResult, BackupTask
from common.protocol.layer_peers import ImagePeer
from common.protocol.local_volumes import (
    BACKUPS,
    DISCARD,
    FETCH,
    FIND_PATHS,
    LIST,
    MARK,
    OFFER,
    PLACE,
    PROGRESS_S,
    PULL,
    REMOVE,
    REPLACE_PATH,
    SET_ASIDE,
    SWAP,
    ImagePull,
    LocalVolume,
    VolumeCopyMetadata,
    VolumeReply,
    VolumeReport,
    VolumeRequest,
    VolumesChanged,
)
from common.waiting import at_most
from worker.volumes import (
    host_paths,
    local_driver_options,
    mount,
    move_receiver,
    single_path_restore,
)
from worker.volumes.api_json import ANONYMOUS, LOCAL, Volume
from worker.volumes.corrupt_metadata import corruption_warning
from worker.volumes.directories import incoming_move_ids
from worker.volumes.move_receiver import VolumeMoveReceiver
from worker.volumes.move_sender import VolumeMoveSender
from worker.volumes.transfer.stream_format import PIECE
from worker.volumes.volume_service import VolumeService

STEPS = 64  # number of blocks of a copy that are checked in one call in a thread
SIZES_S = 10.0  # sizes that are not measured after this many seconds are reported as unknown
REPORT_PAUSE_S = 0.1  # the leader writes each report to the Raft log
ERROR_MAX = 10_000  # errors are cut to this number of characters; other nodes may send long ones
_UNKNOWN = DirectoryUsage(size=-1, changed_at=0.0)

T = TypeVar("T")
Send = Callable[[VolumeReply], Awaitable[None]]
ContainersOf = Callable[[str], Iterable[str]]
Release = Callable[[str], Awaitable[None]]
Open = Callable[[str, str, str], AbstractAsyncContextManager[aiohttp.ClientResponse]]
Pull = Callable[[ImagePull, ImagePeer], Coroutine[None, None, None]]
DoBackupTask = Callable[[BackupTask, Callable[[int], None]], Awaitable[BackupResult]]

_log = logging.getLogger(__name__)


class VolumeRequestHandler:
    """Carries out the leader's requests, which the agent's sessions receive."""

    def __init__(
        self,
        volumes: VolumeService,
        containers_of: ContainersOf,
        offers: VolumeMoveSender,
        open_volume: Open,
        release: Release | None = None,
        backups: DoBackupTask | None = None,
        pull: Pull | None = None,
    ) -> None:
        """Prepare the handler.

        `containers_of` returns the names of the containers that use a volume, except those of
        tasks. `open_volume(node_id, address, move_id)` requests the files of a volume from another
        node. `release` removes the containers of ended tasks that have a volume.
        """
        self._release = release
        self._backups = backups
        self._pull = pull
        self._volumes = volumes
        self._containers_of = containers_of
        self._offers = offers
        self._open_volume = open_volume
        self._replacing = asyncio.Lock()  # a new leader repeats the request of the last one

    def report_session(self) -> AbstractContextManager[VolumeReport]:
        """Give all named volumes for a hello.

        Within this context, `report_changes` misses no change.
        """
        return self._volumes.feed.subscribe()

    async def report_changes(self, send: Callable[[VolumesChanged], Awaitable[None]]) -> None:
        """Send each change since the hello, until cancelled.

        Raises Unavailable if the leader needs a new hello.

        First name the copies that moves have left here, so that the leader can have them deleted.
        """
        copies: tuple[str, ...] = ()
        with contextlib.suppress(OSError):  # the next session tries again
            copies = await read_in_thread(incoming_move_ids, self._volumes.root)
        if copies:
            await send(VolumesChanged(report=VolumeReport(), copies=copies))
        while True:
            report = await self._volumes.feed.next_report()
            await send(VolumesChanged(report=report))
            await asyncio.sleep(REPORT_PAUSE_S)

    async def serve(self, request: VolumeRequest, send: Send) -> None:
        """Carry out `request`, and send the result, which may be an error."""
        try:
            reply = await self._work(request, send)
        except Exception as error:  # noqa: BLE001 - it would end this node's cluster membership
            if not isinstance(error, ShoalError | OSError | aiohttp.ClientError):
                _log.exception("cannot %s volume %s", request.action, request.name)
            text = describe_error(error)[:ERROR_MAX]
            reply = VolumeReply(request_id=request.request_id, error=text)
        await send(reply)

    async def _work(self, request: VolumeRequest, send: Send) -> VolumeReply:
        match request.action:
            case action if action == LIST and request.is_patient:
                return await _with_progress(self._list(request), request, send)
            case action if action == LIST:
                return await self._list(request)
            case action if action == FIND_PATHS:
                found = await run_in_own_thread(partial(host_paths.find_existing, request.paths))
                return VolumeReply(request_id=request.request_id, is_done=True, paths=found)
            case action if action == PULL and request.image and self._pull:
                peer = ImagePeer(node_id=request.peer, address=request.address, has=True)
                await _with_progress(self._pull(request.image, peer), request, send)
            case action if action == OFFER:
                await self._offers.grant_access(
                    request.move_id, self._find(request.name), request.peer
                )
            case action if action == FETCH:
                await self._fetch(request, send)
            case action if action == PLACE:
                await self._volumes.commit_incoming(request.name, request.move_id)
            case action if action == SET_ASIDE:
                await self._volumes.rename(request.name, request.new_name)
            case action if action == SWAP:
                replaces = self._volumes.has(request.name) and self._volumes.has(request.new_name)
                if replaces and (why := await self._swap_blocker(request.name)):
                    raise Conflict(why)
                await self._volumes.swap(request.name, request.new_name, request.old_name)
            case action if action == REPLACE_PATH:
                async with self._replacing:
                    await _with_progress(self._replace_path(request), request, send)
            case action if action == MARK:
                await _with_progress(self._mark(request.marks), request, send)
            case action if action == DISCARD:
                self._offers.revoke_access(request.move_id)
                await run_in_thread_shielded(
                    move_receiver.remove_received_copy, self._volumes.root, request.move_id
                )
            case action if action == REMOVE:
                await _with_progress(self._remove(request.name), request, send)
            case action if action == BACKUPS and request.backup and self._backups:
                return await _backup_reply(self._backups, request.backup, request, send)
            case _:
                raise NotSupported(f"this node cannot {request.action} volumes; update it")
        return VolumeReply(request_id=request.request_id, is_done=True)

    def _find(self, name: str) -> Volume:
        """Return the volume `name`. Raises NotFound, or Conflict if it cannot be copied."""
        volume = self._volumes.get_record(name)
        if volume is None:
            raise NotFound(f"volume {name} is not on this node")
        if reason := unmovable_reason(volume):
            raise Conflict(f"volume {name} cannot be copied: {reason}")
        return volume

    async def _swap_blocker(self, name: str) -> str:
        """Say which standalone container or mount would follow the old files; "" if none."""
        directory = self._volumes.root / name
        if await read_in_thread(mount.contains_mounts, directory):
            return (
                f"something is mounted in {directory}, and would hide the new files after a "
                "reboot; unmount it, and remove it from /etc/fstab"
            )
        if running := {*self._offers.running_with(name)} & {*self._containers_of(name)}:
            return f"container {min(running)} runs with volume {name}; stop it first"
        return ""

    async def _replace_path(self, request: VolumeRequest) -> None:
        """Safe to repeat. The rename comes first: users are told to remove `new_name`."""
        volumes, new, old = self._volumes, request.new_name, request.old_name
        if is_first := volumes.has(new):
            if why := await self._swap_blocker(self._find(request.name).name):
                raise Conflict(why)
            await volumes.rename(new, old)
        if not volumes.has(old):
            return
        live, [path] = volumes.path(request.name), request.paths
        try:
            await run_in_thread_shielded(
                single_path_restore.swap_in_restored, live, volumes.root / old, path
            )
        except (ShoalError, OSError) as error:
            if not is_first:
                raise Conflict(
                    f"{describe_error(error)}; volume {old} may have the old files"
                ) from error
            await volumes.rename(old, new)
            raise
        with contextlib.suppress(ShoalError, OSError):  # the path is restored all the same
            if not await read_in_thread(os.listdir, volumes.path(old)):
                await volumes.remove(old)

    async def _remove(self, name: str) -> None:
        """Remove a volume if it exists."""
        if self._release is not None:
            await self._release(name)
        if self._volumes.has(name):
            await self._volumes.remove(name)

    async def _mark(self, marks: dict[str, VolumeCopyMetadata]) -> None:
        """Write as many marks as possible. Raises ShoalError if the disk has refused one."""
        failure = ""
        for name, mark in marks.items():
            try:
                await self._volumes.set_copy_metadata(name, mark)
            except OSError as error:
                failure = (
                    failure or f"cannot write the mark of volume {name}: {describe_error(error)}"
                )
        if failure:
            raise ShoalError(failure)

    async def _fetch(self, request: VolumeRequest, send: Send) -> None:
        """Copy a volume from another node, and report the progress regularly."""
        if self._volumes.has(request.name):
            raise Conflict(f"a volume {request.name} is on this node already; remove it first")
        copy = VolumeMoveReceiver(self._volumes.root, request.name, request.move_id)
        await _with_progress(self._receive(request, copy), request, send, lambda: copy.bytes)

    async def _receive(self, request: VolumeRequest, copy: VolumeMoveReceiver) -> None:
        try:
            await run_in_thread_shielded(copy.begin)
            opened = self._open_volume(request.peer, request.address, request.move_id)
            async with opened as response:
                received = bytearray()
                async for piece in response.content.iter_any():
                    received += piece
                    # Write larger pieces, as a call in a thread takes as long as writing 100 kB.
                    if len(received) >= PIECE:
                        await run_in_thread_shielded(copy.feed, received)
                        received = bytearray()
                await run_in_thread_shielded(copy.feed, received)
            steps = copy.verify()
            try:
                while await run_in_thread_shielded(_check_more, steps):
                    pass
            finally:
                await run_in_thread_shielded(steps.close)
        except BaseException:
            with contextlib.suppress(OSError):  # a full disk refuses what is still buffered
                await run_in_thread_shielded(copy.close)
            await run_in_thread_shielded(
                move_receiver.remove_received_copy, self._volumes.root, request.move_id
            )
            raise

    async def _list(self, request: VolumeRequest) -> VolumeReply:
        swap_obstacle = ""
        if request.name:
            found = [volume] if (volume := self._volumes.get_record(request.name)) else []
            # Others may be mounted only until their tasks stop.
            if volume and volume.is_plain_directory:
                swap_obstacle = await self._swap_blocker(volume.name)
        else:
            found = list(filter(_stays, self._volumes.records()))
        disk = await read_in_thread(read_disk_space, self._volumes.root)
        sizes = await self._sizes(found, None if request.is_patient else SIZES_S)
        described = (
            LocalVolume(
                name=volume.name,
                size=sizes.get(volume.name, _UNKNOWN).size,
                allocated=sizes.get(volume.name, _UNKNOWN).allocated,
                changed_at=sizes.get(volume.name, _UNKNOWN).changed_at,
                obstacle=unmovable_reason(volume),
                containers=tuple(self._containers_of(volume.name)),
                swap_obstacle=swap_obstacle,
            )
            for volume in found
            if self._volumes.has(volume.name)
        )
        return VolumeReply(
            request_id=request.request_id,
            is_done=True,
            volumes=tuple(described),
            free_bytes=disk.free,
            reserved_bytes=disk.reserved_bytes,
        )

    async def _sizes(
        self, volumes: list[Volume], limit_s: float | None
    ) -> dict[str, DirectoryUsage]:
        """Return the size and the last change of each volume, by name.

        Only plain directories are measured. Volumes that the disk cannot read are left out, and so
        are sizes that are not known after `limit_s` seconds in all.
        """
        sizes = {}
        async with at_most(limit_s):
            for volume in volumes:
                if volume.is_plain_directory and self._volumes.has(volume.name):
                    path = self._volumes.path(volume.name)
                    count = partial(measure_directory, path, holes=False)
                    with contextlib.suppress(OSError):
                        sizes[volume.name] = await run_in_own_thread(count)
        return sizes


async def _with_progress(
    work: Coroutine[None, None, T],
    request: VolumeRequest,
    send: Send,
    copied: Callable[[], int] = int,
) -> T:
    """Do `work`, and say regularly that it goes on, because the leader would give up otherwise."""
    working = asyncio.get_running_loop().create_task(work)
    try:
        while not (await asyncio.wait((working,), timeout=PROGRESS_S))[0]:
            await send(VolumeReply(request_id=request.request_id, copied_bytes=copied()))
        return await working
    finally:
        await cancel_and_wait(working)


async def _backup_reply(
    do: DoBackupTask, task: BackupTask, request: VolumeRequest, send: Send
) -> VolumeReply:
    copied = 0

    def progress(count: int) -> None:
        nonlocal copied
        copied = max(copied, count)

    async def work() -> BackupResult:
        return await do(task, progress)

    result = await _with_progress(work(), request, send, lambda: copied)
    return VolumeReply(
        request_id=request.request_id, is_done=True, copied_bytes=copied, backup=result
    )


def _check_more(steps: Iterator[None]) -> bool:
    """Check the next parts of a copied volume. Return False at the end.

    Only a few steps run at once, so that the thread is soon free for other work.
    """
    return sum(1 for _ in itertools.islice(steps, STEPS)) == STEPS


def unmovable_reason(volume: Volume) -> str:
    """Return why `volume` cannot be copied to another node; "" if it can.

    If a volume is on a file server or in memory, only its options are copied, not its files.
    """
    if not volume.is_usable:
        return corruption_warning(volume.name, volume.lost)
    if volume.driver != LOCAL:
        return f"plugin {volume.driver} keeps its files"
    source = local_driver_options.parse_mount_spec(volume.options)
    if source is None or not source.is_stored_locally:
        return ""
    return f"its option device={source.device} names a place outside the volume"


def _stays(volume: Volume) -> bool:
    """Whether the files of `volume` are only on this node, and remain without its containers."""
    if volume.driver != LOCAL or ANONYMOUS in volume.labels:
        return False
    source = local_driver_options.parse_mount_spec(volume.options) if volume.is_usable else None
    return source is None or source.is_stored_locally
