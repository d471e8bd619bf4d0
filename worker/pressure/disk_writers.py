"""Measures what containers have written to a disk. Call these functions in a thread: they block."""

import contextlib
import os
import stat
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from pathlib import Path

from common.disk import local_disks
from common.disk.disk_space import DiskSpace
from common.disk.mount_table import read_mounts
from worker.engine.model.container import Container
from worker.pressure.disk_policy import BIND, OWN_FILES, VOLUME, Place, Sample, Writer

ENTRIES_MAX = 20_000  # of a quick look; more would delay the stop of a fast writer elsewhere
_BLOCK = 512  # the unit of st_blocks


def places_of(container: Container, directory: Path) -> list[Place]:
    """Return where a container, which has its files in `directory`, can write."""
    # Logs stop at the reserve by themselves.
    places = [Place(OWN_FILES, str(directory / "upper"), "its own files")]
    for mount in container.record.mounts:
        if mount.type == "volume" and not mount.read_only:
            places.append(Place(VOLUME, mount.source, f"volume {mount.name}"))
        elif mount.type == "bind" and not mount.read_only:
            places.append(Place(BIND, mount.source, mount.source))
    return places


def on_device(writers: Sequence[Writer], device: int) -> list[Writer]:
    """Return the writers with only those places that are on one disk."""
    paths = {place.path for writer in writers for place in writer.places}
    there = local_disks.paths_on_device(paths, device)
    return [
        writer._replace(places=tuple(place for place in writer.places if place.path in there))
        for writer in writers
    ]


def room_for_root(directory: Path) -> DiskSpace:
    """Return the space of a disk, with the part that only root may use. Raises OSError."""
    disk = os.statvfs(directory)
    unit = disk.f_frsize
    # ext4 counts 2 % of its blocks, at most 4096, as free, although not even root gets them.
    blocks = max(disk.f_bfree - min(disk.f_blocks // 50, 4096), disk.f_bavail)
    return DiskSpace(disk.f_blocks * unit, blocks * unit, disk.f_files, disk.f_ffree)


def free_for_root(directory: Path, *, inodes: bool) -> int:
    room = room_for_root(directory)
    return room.free_files if inodes else room.free


def take_sample(
    directory: Path,
    writers: Sequence[Writer],
    pids: Callable[[str], Iterable[int]],
    *,
    inodes: bool,
    scanned: Collection[Place],
) -> Sample:
    """Measure the bytes or inodes of `writers` on the disk of `directory`. Raises OSError.

    The places in `scanned` are measured however many files they have.
    """
    free = free_for_root(directory, inodes=inodes)
    mounts = {mount.point for mount in read_mounts()}
    places = {place for writer in writers for place in writer.places}
    if inodes:
        # A bind mount can hold the whole disk, and its new files cannot be traced to a container.
        counts = {place: _count(place, mounts) for place in places if place.kind != BIND}
        return Sample(free, counts, {})
    sizes = {place: _size(place, mounts, whole=place in scanned) for place in places}
    written = {}
    for writer in writers:
        processes = list(pids(writer.id))
        written[writer.id] = sum(map(_written_bytes, processes))
        for place in writer.places:
            if place.kind == OWN_FILES and (size := sizes[place]) is not None:
                sizes[place] = size + _deleted_bytes(processes)
    return Sample(free, sizes, written)


def count_writes(
    directory: Path, writers: Sequence[Writer], pids: Callable[[str], Iterable[int]]
) -> Sample:
    """Return a sample of bytes without sizes, which is quick with any number of files."""
    free = free_for_root(directory, inodes=False)
    written = {writer.id: sum(map(_written_bytes, pids(writer.id))) for writer in writers}
    return Sample(free, {}, written)


def _count(place: Place, mounts: Collection[str]) -> int:
    return sum(1 for _ in _entries(place.path, mounts))


def _size(place: Place, mounts: Collection[str], *, whole: bool) -> int | None:
    """Return the bytes in `place`, or None if it has too many files for a quick look."""
    size = 0
    with contextlib.suppress(OSError):
        size = os.stat(place.path).st_blocks * _BLOCK  # a single file can be mounted, too
    for number, entry in enumerate(_entries(place.path, mounts)):
        if number == ENTRIES_MAX and not whole:
            return None
        with contextlib.suppress(OSError):  # the file was deleted during the scan
            size += entry.stat(follow_symlinks=False).st_blocks * _BLOCK
    return size


def _entries(top: str, mounts: Collection[str]) -> Iterator[os.DirEntry[str]]:
    """Yield all that is under `top`, but for other file systems, whose server may not answer."""
    unread = [os.path.realpath(top)]
    while unread:
        with contextlib.suppress(OSError), os.scandir(unread.pop()) as entries:
            for entry in entries:
                if entry.path not in mounts:
                    yield entry
                    if entry.is_dir(follow_symlinks=False):
                        unread.append(entry.path)


def _written_bytes(pid: int) -> int:
    """Return what a process and its ended children have written to disks, and not taken back."""
    try:
        counters = dict(
            line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines()
        )
    except OSError:  # it has ended
        return 0
    return int(counters["write_bytes"]) - int(counters["cancelled_write_bytes"])


def _deleted_bytes(pids: Iterable[int]) -> int:
    """Return the size of the open files without a name that are in the processes' root directory.

    Temporary files, such as those of uploads, are often of this kind.
    """
    sizes = {}
    for pid in pids:
        with contextlib.suppress(OSError):  # it has ended
            for name in os.listdir(f"/proc/{pid}/fd"):
                with contextlib.suppress(OSError):  # it was closed meanwhile
                    if _is_deleted_in_root(pid, name):
                        info = os.stat(f"/proc/{pid}/fd/{name}")
                        if stat.S_ISREG(info.st_mode) and not info.st_nlink:
                            sizes[info.st_ino] = info.st_blocks * _BLOCK
    return sum(sizes.values())


def _is_deleted_in_root(pid: int, descriptor: str) -> bool:
    process = Path(f"/proc/{pid}")
    # matches text: the kernel's
    if not os.readlink(process / "fd" / descriptor).endswith(" (deleted)"):
        return False
    details = [line.split() for line in (process / "fdinfo" / descriptor).read_text().splitlines()]
    mounts = (line.split() for line in (process / "mountinfo").read_bytes().splitlines())
    return any(["mnt_id:", mount[0].decode()] in details for mount in mounts if mount[4] == b"/")
