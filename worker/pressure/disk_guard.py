"""Watches the disks of a node, and acts before a database finds its disk full.

`disk_policy.py` has the rules.
"""

import asyncio
import contextlib
import logging
import os
from collections import deque
from collections.abc import Callable, Collection
from pathlib import Path
from typing import TYPE_CHECKING

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.clock import Clock
from common.disk.disk_space import DiskSpace, read_disk_space
from common.disk.usage_breakdown import format_size
from common.errors import Conflict, NotFound, ShoalError
from common.model.alert import Consumer, Shortage, ShortageKind
from worker.background_tasks import BackgroundTasks
from worker.engine.engine import Engine
from worker.engine.model.container import Container
from worker.pressure import disk_policy, disk_writers, log_tail
from worker.pressure.disk_ballast import Ballast
from worker.pressure.disk_holds import Hold, Holds, spec_digest
from worker.pressure.disk_policy import LOG, OWN_FILES, Growth, Level, Place, Sample, Writer
from worker.pressure.disk_reclaim import DiskReclaimer
from worker.pressure.shortage_log import ShortageLog

if TYPE_CHECKING:
    from common.model.task import Task

RECLAIM_AGAIN_S = 10.0  # pause after a clean-up that has not freed enough
COUNT_AGAIN_S = 60.0
_LOG_TAIL_MAX = 8 << 20
_SAMPLES = 8
_EVICTED_MAX = 100

log = logging.getLogger(__name__)


class _Disk:
    """What is known of one disk. `directory` is on it."""

    def __init__(self, directory: Path, room: DiskSpace) -> None:
        self.directory = directory
        self.room = room
        self.seen_at = 0.0
        self.samples = {inodes: deque[Sample](maxlen=_SAMPLES) for inodes in (False, True)}
        self.was_judged = {False: False, True: False}  # whether a stop was due at the last sample
        self.scanned: set[Place] = set()  # see `disk_policy.places_to_scan`
        self.measuring_s = 0.0
        self.is_reclaiming = False
        self.reclaim_at = 0.0


class DiskGuard:
    """Frees space when a disk gets full, and stops the task that fills it if that is not enough."""

    def __init__(
        self,
        *,
        state_dir: Path,
        directories: Callable[[], Collection[Path]],
        engine: Engine,
        reclaimer: DiskReclaimer,
        shortages: ShortageLog,
        clock: Clock,
    ) -> None:
        """`directories` returns a directory of each disk to watch."""
        self._state_dir = state_dir
        self._containers = (state_dir / "containers").resolve()
        self._directories = directories
        self._engine = engine
        self._reclaimer = reclaimer
        self._shortages = shortages
        self._clock = clock
        self._background = BackgroundTasks()
        self._ballast = Ballast(state_dir / "ballast")
        self._ballast_at = 0.0  # when to decide again whether it is needed
        self._reclaimable = 0  # bytes, as counted when `_counted_free` were free
        self._counted_free = 0
        self._count_at = 0.0
        self._disks: dict[Path, _Disk] = {}
        self._holds = Holds(state_dir / "disk-holds.json")
        self._evicted = deque[str](maxlen=_EVICTED_MAX)  # ids of tasks

    def capacity(self) -> tuple[int, int]:
        """Return the size of the images' disk, and what tasks can get of it. (0, 0): unknown."""
        disk = self._disks.get(self._state_dir / "images") or self._disks.get(self._state_dir)
        if disk is None:
            return 0, 0
        room = disk.room
        if room.free_files < room.reserved_files:
            return room.total, 0
        # Counting looks at all containers, so it is done rarely.
        now = asyncio.get_running_loop().time()
        has_changed = abs(room.free - self._counted_free) > room.reserved_bytes // 4
        if has_changed or now >= self._count_at:
            self._reclaimable = self._reclaimer.reclaimable_bytes()
            self._counted_free = room.free
            self._count_at = now + COUNT_AGAIN_S
        return room.total, max(room.free - room.reserved_bytes + self._reclaimable, 0)

    def was_evicted(self, task_id: str) -> bool:
        return task_id in self._evicted

    def start_blocker(self, task: "Task") -> str:
        """Return why a task must not start yet: it would go on where its predecessor stopped."""
        hold = self._holds.by_service.get(task.service_id)
        return hold.text if hold is not None and hold.spec == spec_digest(task.spec) else ""

    async def clean_up(self) -> None:
        """Give back the ballast of an earlier daemon, on a node whose guards are off."""
        await read_in_thread(self._ballast.open)
        if self._ballast.exists:
            await run_in_thread_shielded(self._ballast.release)

    async def open(self) -> None:
        """Take over from an earlier daemon. Call this before a task can start."""
        await read_in_thread(self._ballast.open)
        await self._holds.load()

    async def run(self) -> None:
        """Watch the disks until cancelled."""
        try:
            while True:
                wait_s = await self._look()
                await asyncio.sleep(wait_s)
        finally:
            await self._background.close()

    async def _look(self) -> float:
        """Check all disks, and return the time until the next look."""
        holds = self._holds.by_service
        held = (Path(hold.directory) for hold in holds.values())
        rooms = await read_in_thread(_read_rooms, {self._state_dir, *self._directories(), *held})
        self._disks = {at: self._disks.get(at) or _Disk(at, room) for at, room in rooms.items()}
        self._holds.by_service = {id: hold for id, hold in holds.items() if hold.is_needed(rooms)}
        await self._holds.save()
        for directory, room in rooms.items():
            try:
                await self._check(self._disks[directory], room)
            except (ShoalError, OSError) as error:
                log.warning("cannot guard the disk of %s: %s", directory, error)
        return min(map(disk_policy.next_look_s, rooms.values()), default=disk_policy.LOOK_MAX_S)

    async def _check(self, disk: _Disk, room: DiskSpace) -> None:
        now = asyncio.get_running_loop().time()
        of_bytes, of_inodes = disk_policy.levels(room, disk.room, now - disk.seen_at)
        disk.room = room
        disk.seen_at = now
        needs_space = of_bytes.needs_space or of_inodes.needs_space
        if needs_space and not disk.is_reclaiming and now >= disk.reclaim_at:
            disk.is_reclaiming = True
            expected = int(of_bytes.rate * disk_policy.RECLAIM_S)
            self._background.start(self._reclaim(disk, expected), "free disk space")
        await self._check_writers(disk, of_bytes, inodes=False)
        await self._check_writers(disk, of_inodes, inodes=True)
        if disk.directory == self._state_dir:
            await self._adjust_ballast(disk, now)

    async def _reclaim(self, disk: _Disk, expected: int) -> None:
        has_room = False
        try:
            # A burst may end at any moment, so it must not cost more than a reserve in advance.
            await self._reclaimer.make_room(disk.directory, min(expected, disk.room.reserved_bytes))
            room = await read_in_thread(read_disk_space, disk.directory)
            has_room = not disk_policy.missing_bytes(room, 0)
        finally:
            disk.is_reclaiming = False
            if not has_room:
                disk.reclaim_at = asyncio.get_running_loop().time() + RECLAIM_AGAIN_S

    async def _adjust_ballast(self, disk: _Disk, now: float) -> None:
        room = disk.room
        if self._ballast.exists:
            if room.free < room.reserved_bytes // 2 or room.free_files < room.reserved_files // 2:
                await run_in_thread_shielded(self._ballast.release)
                for samples in disk.samples.values():
                    samples.clear()  # the disk's gain would hide what others have written
        elif self._ballast.is_wanted(room) and now >= self._ballast_at:
            self._ballast_at = now + disk_policy.LOOK_MAX_S
            tasks = self._reclaimer.tasks
            if tasks is not None and any(map(tasks.is_stateful, self._engine.list())):
                await run_in_thread_shielded(self._ballast.create, room)
                disk.room = await read_in_thread(read_disk_space, disk.directory)

    async def _check_writers(self, disk: _Disk, level: Level, *, inodes: bool) -> None:
        samples = disk.samples[inodes]
        step = disk_policy.sample_step(level.reserve)
        if not level.needs_measuring or self._reclaimer.tasks is None:
            samples.clear()
            if not inodes:
                disk.scanned.clear()
            return
        free = await read_in_thread(disk_writers.free_for_root, disk.directory, inodes=inodes)
        if samples and free > samples[-1].free + step:
            samples.clear()  # something was deleted, which would hide what others have written
        needs_stop = level.needs_stop(
            is_reclaiming=disk.is_reclaiming, measuring_s=disk.measuring_s
        )
        is_news = needs_stop and not disk.was_judged[inodes]
        if samples and samples[-1].free - free < step and not is_news:
            return
        disk.was_judged[inodes] = needs_stop
        writers, sample = await self._measure(disk, inodes=inodes)
        before = disk_policy.baseline(samples, sample.free, level.reserve)
        samples.append(sample)
        if before is None or not self._has_data(disk, writers):
            return
        offender = disk_policy.find_offender(writers, before, sample, inodes=inodes)
        if offender and needs_stop:
            with contextlib.suppress(NotFound, Conflict):  # it has ended by itself
                await self._evict(disk, offender, before, sample, inodes=inodes)
        elif not offender and (places := disk_policy.places_to_scan(writers, before, sample)):
            disk.scanned |= places
            _, sample = await self._measure(disk, inodes=inodes)
            samples.append(sample)  # the next one shows whether these places grow

    async def _measure(self, disk: _Disk, *, inodes: bool) -> tuple[list[Writer], Sample]:
        containers = {container.id: container for container in self._engine.list()}
        everywhere = [self._writer(container) for container in containers.values()]

        def measure() -> tuple[list[Writer], Sample]:
            writers = disk_writers.on_device(everywhere, os.stat(disk.directory).st_dev)
            return writers, disk_writers.take_sample(
                disk.directory,
                writers,
                lambda id: self._engine.freezer.pids([containers[id]]),
                inodes=inodes,
                scanned=disk.scanned,
            )

        began = asyncio.get_running_loop().time()
        result = await read_in_thread(measure)
        disk.measuring_s = asyncio.get_running_loop().time() - began
        return result

    def _writer(self, container: Container) -> Writer:
        tasks = self._reclaimer.tasks
        task = tasks.task_of(container) if tasks else None
        directory = self._containers / container.id
        return Writer(
            id=container.id,
            service_id=task.service_id if task else "",
            may_stop=tasks is not None and tasks.may_stop(container),
            places=tuple(disk_writers.places_of(container, directory)),
        )

    def _has_data(self, disk: _Disk, writers: list[Writer]) -> bool:
        """Whether a full disk would harm Shoal, or a container that is never stopped."""
        if disk.directory.is_relative_to(self._state_dir):
            return True
        return any(writer.places and not writer.may_stop for writer in writers)

    async def _evict(
        self, disk: _Disk, offender: Growth, before: Sample, now: Sample, *, inodes: bool
    ) -> None:
        """Kill a task, delete what may go, and hold its successor back unless that has helped."""
        container = self._engine.find(offender.writer.id)
        tasks = self._reclaimer.tasks
        task = tasks.task_of(container) if tasks else None
        if tasks is None or task is None or not container.has_process:
            return
        place = offender.place
        size = now.sizes.get(place) or offender.amount
        amount = f"{size} inodes" if inodes else format_size(size)
        container.current.error = (
            f"stopped because it was filling the disk: {amount} in {place.name}"
        )
        self._evicted.append(task.id)
        await self._engine.kill(container.id)  # in a grace period, it would take the rest
        name = task.service_annotations.name
        room = await read_in_thread(read_disk_space, disk.directory)
        self._holds.by_service[task.service_id] = _hold(task, place, disk.directory, room, inodes)
        await self._holds.save()
        victim = Consumer(
            name=name,
            service_id=task.service_id,
            task_id=task.id,
            before=max(size - offender.amount, 0),
            now=size,
        )
        shortage = Shortage(
            kind=ShortageKind.DISK_EVICTION,
            at=self._clock.now(),
            victim=victim,
            grower=victim,
            inodes=inodes,
            detail=place.name,
        )
        self._shortages.record(shortage)
        if place.kind == LOG:
            tail = min(room.reserved_bytes // 8, _LOG_TAIL_MAX)
            now_ns = int(self._clock.now().timestamp() * 1e9)
            await run_in_thread_shielded(log_tail.keep_tail, Path(place.path), tail, now_ns)
        elif place.kind == OWN_FILES:
            await tasks.delete_files(container, disk_policy.runaway_file(offender, before, now))
        free = await read_in_thread(disk_writers.free_for_root, disk.directory, inodes=inodes)
        if place.kind in (LOG, OWN_FILES) and free - now.free > offender.amount // 2:
            del self._holds.by_service[task.service_id]
            await self._holds.save()
        disk.room = await read_in_thread(read_disk_space, disk.directory)


def _hold(task: "Task", place: Place, directory: Path, room: DiskSpace, inodes: bool) -> Hold:
    free = room.free_files if inodes else room.free
    reserve = room.reserved_files if inodes else room.reserved_bytes
    way = "give them up" if place.kind == OWN_FILES else "run"
    return Hold(
        spec=spec_digest(task.spec),
        directory=str(directory),
        inodes=inodes,
        free=max(free, reserve) + reserve // 2,
        text=f"waiting for disk space, because the last task filled {place.name}; make room on "
        f"this node, or {way}: shoal service update --force {task.service_annotations.name}",
    )


def _read_rooms(directories: Collection[Path]) -> dict[Path, DiskSpace]:
    rooms = {}
    for directory in directories:
        with contextlib.suppress(OSError):  # it was unmounted
            rooms[directory] = read_disk_space(directory)
    return rooms
