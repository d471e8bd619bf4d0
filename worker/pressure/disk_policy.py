"""Decides when a disk needs space, and which task is filling it. Does no I/O.

free space   what happens
2 reserves   the node deletes what it can make again (`disk_reclaim.py`), and measures its writers
1 reserve    it stops the task that has used up the space (`disk_guard.py`)

Both happen earlier if the disk fills so fast that there would be no time left. Bytes and inodes
follow the same rules, so each is a `Level`.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from common.disk.disk_space import DiskSpace

FASTEST_BYTES, FASTEST_FILES = 1e9, 100_000  # per second; what a writer is assumed to manage
LOOK_MIN_S, LOOK_MAX_S = 0.1, 10.0
RECLAIM_S = 1.0  # time that is allowed for deleting
MEASURE_S = 4.0  # writers are measured from this time before the reserve is reached
STOP_S = 0.5  # time that is allowed for the next look, and for a kill
OWN_FILES, LOG, VOLUME, BIND = "own files", "log", "volume", "bind mount"


class Level(NamedTuple):
    """The free bytes or inodes of a disk, its reserve, and how many are used up per second."""

    free: int
    reserve: int
    rate: float = 0.0

    def after(self, seconds: float) -> float:
        """Return what will be free after this time."""
        return self.free - self.rate * seconds

    @property
    def needs_space(self) -> bool:
        return self.after(RECLAIM_S) < 2 * self.reserve

    @property
    def needs_measuring(self) -> bool:
        return self.needs_space or self.after(MEASURE_S) < self.reserve

    def needs_stop(self, *, is_reclaiming: bool, measuring_s: float) -> bool:
        """Whether a writer has to stop now. While the node deletes, it may go on a little."""
        if self.after(STOP_S + measuring_s) < self.reserve // 2:
            return True
        return self.free < self.reserve and not is_reclaiming


def levels(room: DiskSpace, before: DiskSpace, seconds: float) -> tuple[Level, Level]:
    """Return the levels of bytes and of inodes. `before` was read `seconds` earlier."""
    # A short burst between two quick looks is no trend.
    seconds = max(seconds, LOOK_MIN_S)
    return (
        Level(room.free, room.reserved_bytes, max(before.free - room.free, 0) / seconds),
        Level(
            room.free_files,
            room.reserved_files,
            max(before.free_files - room.free_files, 0) / seconds,
        ),
    )


def next_look_s(room: DiskSpace) -> float:
    """Return a time in which the fastest writer takes at most half of the room that is left."""
    seconds = (room.free - room.reserved_bytes) / FASTEST_BYTES
    if room.reserved_files:
        seconds = min(seconds, (room.free_files - room.reserved_files) / FASTEST_FILES)
    return min(max(seconds / 2, LOOK_MIN_S), LOOK_MAX_S)


def missing_bytes(room: DiskSpace, size: int) -> int:
    """Return how much has to be freed, so that `size` more bytes leave two reserves."""
    missing = size + 2 * room.reserved_bytes - room.free
    lacking_files = 2 * room.reserved_files - room.free_files
    if lacking_files > 0:
        # The number of files in what is deleted is unknown, so they count as of average size.
        average = (room.total - room.free) // max(room.files - room.free_files, 1)
        missing = max(missing, lacking_files * max(average, 1))
    return max(missing, 0)


class Place(NamedTuple):
    """Somewhere on the disk where a container writes. `name` is for users."""

    kind: str
    path: str
    name: str = ""


class Writer(NamedTuple):
    """A running container. Those without `service_id` belong to no task."""

    id: str
    service_id: str
    may_stop: bool
    places: tuple[Place, ...]


class Sample(NamedTuple):
    """What the containers have on a disk at one moment, in bytes or in inodes."""

    free: int  # of the disk, with the part that only root may use
    sizes: Mapping[Place, int | None]  # None: it has too many files for a quick look
    written: Mapping[str, int]  # bytes that each running container has sent to any disk
    large_files: Mapping[str, int] = {}  # bytes of the containers' own large files, by path


class Growth(NamedTuple):
    """How much a container has added to the disk, and where most of that is."""

    writer: Writer
    amount: int
    place: Place


def baseline(samples: Sequence[Sample], free: int, reserve: int) -> Sample | None:
    """Return the latest sample since which the disk has lost enough to tell who took it."""
    return next((old for old in reversed(samples) if old.free - free >= sample_step(reserve)), None)


def sample_step(reserve: int) -> int:
    """Return by how much free space has to drop before containers' disk usage is measured again."""
    return max(reserve // 8, 1)


def find_offender(
    writers: Sequence[Writer], before: Sample, now: Sample, *, inodes: bool
) -> Growth | None:
    """Return the task to stop, or None if something else has taken most of the lost space."""
    growths = [
        _growth(writer, writers, before, now, inodes=inodes)
        for writer in writers
        if writer.may_stop and writer.places
    ]
    if 2 * sum(growth.amount for growth in growths) <= before.free - now.free:
        return None
    return max(growths, key=lambda growth: growth.amount, default=None)


def places_to_scan(writers: Sequence[Writer], before: Sample, now: Sample) -> set[Place]:
    """Return the places with too many files for a quick look, whose task has written much.

    That is no evidence: it may overwrite its files, or write to another disk.
    """
    lost = before.free - now.free
    return {
        place
        for writer in writers
        if writer.may_stop and _written(writer, before, now) > lost // 8
        for place in writer.places
        if now.sizes.get(place, 0) is None
    }


def runaway_file(offender: Growth, before: Sample, now: Sample) -> str:
    """Return the own file of a task that was seen to make most of its growth, or ""."""
    if offender.place.kind != OWN_FILES:
        return ""
    for path, size in now.large_files.items():
        added = size - before.large_files.get(path, size)
        if path.startswith(f"{offender.place.path}/") and 2 * added > offender.amount:
            return path
    return ""


def _growth(
    writer: Writer, writers: Sequence[Writer], before: Sample, now: Sample, *, inodes: bool
) -> Growth:
    grown: dict[Place, int] = {}
    for place in writer.places:
        added = _added(place, before, now)
        if place.kind in (OWN_FILES, LOG):
            grown[place] = added
        elif not inodes:
            # Others can write there, too. So the container must have written that much itself.
            grown[place] = min(added, _written(writer, before, now))
        else:
            # The kernel does not count who creates files, so no other service may have the volume.
            users = [other for other in writers if place in other.places]
            is_alone = all(other.service_id == writer.service_id for other in users)
            grown[place] = added // len(users) if is_alone and place.kind == VOLUME else 0
    return Growth(writer, sum(grown.values()), max(grown, key=grown.__getitem__))


def _written(writer: Writer, before: Sample, now: Sample) -> int:
    return max(now.written.get(writer.id, 0) - before.written.get(writer.id, 0), 0)


def _added(place: Place, before: Sample, now: Sample) -> int:
    # A new container's own files were empty. What a volume had before it was mounted is unknown.
    old = before.sizes.get(place, 0 if place.kind in (OWN_FILES, LOG) else now.sizes.get(place))
    new = now.sizes.get(place)
    return 0 if old is None or new is None else max(new - old, 0)
