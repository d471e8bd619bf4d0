"""Watches the disks of a node, and acts before a database finds its disk full.

`disk_policy.py` has the rules.
"""

import asyncio
import contextlib
import logging
import os
import threading
from collections import deque
from collections.abc import Callable, Collection, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from common.asyncio_tasks import race, read_in_thread, run_in_own_thread, run_in_thread_shielded
from common.clock import Clock
from common.config import SWARM_DIRECTORY
from common.disk.disk_space import DiskSpace, read_disk_space
from common.disk.reserve import DISK_FULL
from common.disk.usage_breakdown import format_size
from common.errors import Conflict, NotFound, ShoalError
from common.model.alert import Consumer, Shortage, ShortageKind
from worker.background_tasks import BackgroundTasks
from worker.engine.engine import Engine
from worker.engine.filesystem.write_bans import ROOT
from worker.engine.model.container import Container
from worker.pressure import disk_policy, disk_writers
from worker.pressure.disk_ballast import Ballast
from worker.pressure.disk_holds import Hold, Holds, spec_digest
from worker.pressure.disk_policy import OWN_FILES, Growth, Level, Place, Sample, Writer
from worker.pressure.disk_reclaim import TEMPORARY_FILES, DiskReclaimer, show_freed_space
from worker.pressure.shortage_log import ShortageLog

if TYPE_CHECKING:
    from common.model.task import Task

RECLAIM_AGAIN_S = 10.0  # pause after a clean-up that has not freed enough
COUNT_AGAIN_S = 60.0
_SAMPLES = 64
_EVICTED_MAX = 100

log = logging.getLogger(__name__)


class _Stopped(NamedTuple):
    """A runaway that was killed, and what it has filled."""

    container: Container
    task: "Task"
    place: Place


class _Rooms(NamedTuple):
    """The space of a disk for any user, and for root."""

    for_all: DiskSpace
    for_root: DiskSpace


class _Disk:
    """What is known of one disk. `directory` is on it."""

    def __init__(self, directory: Path, rooms: _Rooms) -> None:
        self.directory = directory
        self.room, self.room_for_root = rooms
        self.has_database = False  # whether a stateful task was on it at the last sample
        self.seen_at = 0.0
        self.samples = {inodes: deque[Sample](maxlen=_SAMPLES) for inodes in (False, True)}
        self.was_judged = {False: False, True: False}  # whether a stop was due at the last sample
        self.scanned: set[Place] = set()  # see `disk_policy.places_to_scan`
        self.growers: list[Growth] = []  # who took the bytes, by the last scan
        self.measuring_s = 0.0
        self.is_urgent = False
        self.is_reclaiming = False
        self.reclaim_at = 0.0


class DiskGuard:
    """Frees space when a disk gets full, and stops a runaway if that is not enough."""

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
        self._evicting = asyncio.Lock()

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

    @property
    def warnings(self) -> tuple[str, ...]:
        """A text for each service with a task that must not write."""
        tasks = self._reclaimer.tasks
        if tasks is None or not self._holds.by_service:
            return ()
        holds = filter(None, map(self._hold_of, tasks.unfinished()))
        return tuple(sorted({hold.text for hold in holds}))

    async def take_eviction(self, task_id: str) -> bool:
        async with self._evicting:
            if task_id not in self._evicted:
                return False
            self._evicted.remove(task_id)
            return True

    def banned_paths(self, task: "Task") -> tuple[str, ...]:
        hold = self._hold_of(task)
        return hold.paths if hold else ()

    async def make_room(self, directory: Path, size: int) -> None:
        """Like `DiskReclaimer.make_room`, but the ballast must not be why something is refused."""
        await self._reclaimer.make_room(directory, size)
        if self._ballast.exists:
            room = await read_in_thread(read_disk_space, directory)
            if room._replace(free=room.free - size).is_full:
                await run_in_thread_shielded(self._ballast.release)

    async def clean_up(self) -> None:
        """Undo what an earlier daemon has done, on a node whose guards are off."""
        await read_in_thread(self._ballast.open)
        if self._ballast.exists:
            await run_in_thread_shielded(self._ballast.release)
        await self._holds.load()
        await self._lift_holds(list(self._holds.by_service))

    async def open(self) -> None:
        """Take over from an earlier daemon. Call this before a task can start."""
        await read_in_thread(self._ballast.open)
        await self._holds.load()
        self._engine.write_bans.paths_of = self._banned_paths

    def _hold_of(self, task: "Task") -> Hold | None:
        hold = self._holds.by_service.get(task.service_id)
        return hold if hold is not None and hold.spec == spec_digest(task.spec) else None

    def _banned_paths(self, container: Container) -> tuple[str, ...]:
        tasks = self._reclaimer.tasks
        task = tasks.task_of(container) if tasks else None
        return self.banned_paths(task) if task else ()

    async def _lift_holds(self, service_ids: Collection[str]) -> None:
        """Let these services write again. Until the holds are saved, a new daemon repeats that."""
        for service_id in service_ids:
            hold = self._holds.by_service.pop(service_id)
            for container in self._engine.list(all=True):
                labels = container.config.labels or {}
                if container.task_id and labels.get("com.docker.swarm.service.id") == service_id:
                    try:
                        await self._engine.write_bans.lift(container, hold.paths)
                    except OSError as error:
                        log.warning("%s writes only after a restart: %s", container.name, error)
        await self._holds.save()

    async def run(self) -> None:
        """Watch the disks until cancelled."""
        try:
            while True:
                wait_s = await self._look()
                await self._wait(wait_s)
        finally:
            await self._background.close()

    async def _wait(self, wait_s: float) -> None:
        """Wait for the next look. While there is room, a thread waits for a change instead."""
        rooms = {directory: disk.room for directory, disk in self._disks.items()}
        is_short = any(disk_policy.missing_bytes(room, 0) for room in rooms.values())
        if is_short or self._holds.by_service or wait_s < disk_policy.LOOK_MIN_S:
            await asyncio.sleep(wait_s)
            return
        stop = threading.Event()
        try:
            calm_s = await run_in_own_thread(partial(_wait_for_change, rooms, wait_s, stop))
        finally:
            stop.set()
        for disk in self._disks.values():
            disk.seen_at += calm_s  # or the rate of a new writer would seem low

    async def _look(self) -> float:
        """Check all disks, and return the time until the next look."""
        holds = self._holds.by_service
        held = (Path(hold.directory) for hold in holds.values())
        rooms = await read_in_thread(_read_rooms, {self._state_dir, *self._directories(), *held})
        self._disks = {at: self._disks.get(at) or _Disk(at, room) for at, room in rooms.items()}
        for_root = {directory: room.for_root for directory, room in rooms.items()}
        await self._lift_holds([id for id, hold in holds.items() if not hold.is_needed(for_root)])
        for directory, room in rooms.items():
            try:
                await self._check(self._disks[directory], room)
            except (ShoalError, OSError) as error:
                log.warning("cannot guard the disk of %s: %s", directory, error)
        if any(disk.is_urgent for disk in self._disks.values()):
            return disk_policy.LOOK_URGENT_S
        waits_s = (disk_policy.next_look_s(room.for_all) for room in rooms.values())
        return min(waits_s, default=disk_policy.LOOK_MAX_S)

    async def _check(self, disk: _Disk, rooms: _Rooms) -> None:
        now = asyncio.get_running_loop().time()
        of_bytes, of_inodes = disk_policy.levels(rooms.for_all, disk.room, now - disk.seen_at)
        of_root, _ = disk_policy.levels(rooms.for_root, disk.room_for_root, now - disk.seen_at)
        disk.room, disk.room_for_root = rooms
        disk.seen_at = now
        disk.is_urgent = of_bytes.is_urgent or of_inodes.is_urgent or of_root.is_urgent
        needs_space = of_bytes.needs_space or of_inodes.needs_space
        if needs_space and not disk.is_reclaiming and now >= disk.reclaim_at:
            disk.is_reclaiming = True
            expected = int(of_bytes.rate * disk_policy.RECLAIM_S)
            self._background.start(self._reclaim(disk, expected), "free disk space")
        if disk.directory == self._state_dir:
            if self._ballast.exists and (of_bytes.needs_ballast or of_inodes.needs_ballast):
                await run_in_thread_shielded(self._ballast.release)
                disk.room, disk.room_for_root = await read_in_thread(_read_disk, disk.directory)
                of_root = of_root._replace(free=disk.room_for_root.free)
                of_bytes = of_bytes._replace(free=disk.room.free)
                of_inodes = of_inodes._replace(free=disk.room.free_files)
            elif not needs_space:
                await self._create_ballast(disk, now)
        await self._check_writers(disk, of_bytes, of_root, inodes=False)
        await self._check_writers(disk, of_inodes, of_inodes, inodes=True)  # none are only root's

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

    async def _create_ballast(self, disk: _Disk, now: float) -> None:
        if self._ballast.is_wanted(disk.room) and now >= self._ballast_at:
            self._ballast_at = now + disk_policy.LOOK_MAX_S
            tasks = self._reclaimer.tasks
            if tasks is not None and any(map(tasks.is_stateful, self._engine.list())):
                await run_in_thread_shielded(self._ballast.create, disk.room)
                disk.room, disk.room_for_root = await read_in_thread(_read_disk, disk.directory)

    async def _check_writers(
        self, disk: _Disk, for_all: Level, for_root: Level, *, inodes: bool
    ) -> None:
        """Stop a runaway before a database lacks space, or else the Raft log, which root writes."""
        samples = disk.samples[inodes]
        if not for_all.needs_measuring or self._reclaimer.tasks is None:
            if not inodes:
                disk.scanned.clear()
                disk.growers = []
            return
        while samples and disk.seen_at - samples[0].at > disk_policy.RUNAWAY_S:
            samples.popleft()
        free = await read_in_thread(disk_writers.free_for_root, disk.directory, inodes=inodes)
        measuring_s = disk.measuring_s
        level = for_all if disk.has_database else for_root
        is_running_out = level.is_running_out(measuring_s)
        is_news = is_running_out and not disk.was_judged[inodes]
        if samples and abs(samples[-1].free - free) < level.step and not is_news:
            samples[-1] = samples[-1]._replace(at=disk.seen_at)
            return
        scan = self._measure(disk, inodes=inodes)
        async with race(scan, self._wait_for_runaways(disk)) as (scanning, watching):
            if watching.done():
                async with self._evicting:
                    await self._evict(disk, *watching.result(), inodes=False)
                return
        writers, sample = scanning.result()
        disk.has_database = any(writer.is_stateful and writer.places for writer in writers)
        level = for_all if disk.has_database else for_root
        is_running_out = level.is_running_out(measuring_s)
        disk.was_judged[inodes] = is_running_out
        before = disk_policy.baseline(samples, sample.free, level.step)
        samples.append(sample)
        if before is None:
            return
        if not await self._is_needed_by_data(disk):
            disk.growers = []
            return
        growers = disk_policy.find_growers(writers, before, sample, inodes=inodes)
        if not inodes:
            disk.growers = growers
        if growers and is_running_out:
            runaways = disk_policy.find_runaways(
                growers, writers, samples, level, inodes=inodes, measuring_s=disk.measuring_s
            )
            if runaways:
                async with self._evicting:
                    await self._evict(disk, runaways, sample, inodes=inodes)
        elif not growers and (places := disk_policy.places_to_scan(writers, before, sample)):
            disk.scanned |= places
            _, sample = await self._measure(disk, inodes=inodes)
            samples.append(sample)  # the next one shows whether these places grow

    async def _wait_for_runaways(self, disk: _Disk) -> tuple[list[Growth], Sample]:
        """Return the growers of the last scan once their stop cannot wait for the present one.

        On a busy machine, a scan can take many times as long as the one before it. Written
        bytes are weaker evidence than sizes, so they decide only at the last moment.
        """
        samples = disk.samples[False]
        if not (disk.growers and samples):
            await asyncio.Event().wait()
        writers = [grower.writer for grower in disk.growers]
        await asyncio.sleep(disk_policy.LOOK_URGENT_S)  # most scans have ended by then
        first_room, first = await self._count_writes(disk, writers)
        while True:
            await asyncio.sleep(disk_policy.LOOK_URGENT_S)
            room, now = await self._count_writes(disk, writers)
            level, _ = disk_policy.levels(room, first_room, now.at - first.at)
            if level.needs_ballast and self._ballast.exists and disk.directory == self._state_dir:
                await run_in_thread_shielded(self._ballast.release)
                first_room, first = await self._count_writes(disk, writers)
            elif level.after(level.stop_s) < 0:
                growers = disk_policy.still_growing(disk.growers, first, now)
                runaways = disk_policy.find_runaways(growers, writers, samples, level, inodes=False)
                if runaways:
                    return runaways, now._replace(sizes=samples[-1].sizes)
            if now.at - first.at > disk_policy.STOP_S:
                first_room, first = room, now  # or a dump that has ended would count as growing

    async def _count_writes(self, disk: _Disk, writers: list[Writer]) -> tuple[DiskSpace, Sample]:
        """Return the space that is left for the disk's data, and what `writers` have written."""
        containers = {container.id: container for container in self._engine.list()}
        running = [writer for writer in writers if writer.id in containers]

        def count() -> tuple[_Rooms, Sample]:
            return _read_disk(disk.directory), disk_writers.count_writes(
                disk.directory, running, lambda id: self._engine.freezer.pids([containers[id]])
            )

        rooms, sample = await read_in_thread(count)
        room = rooms.for_all if disk.has_database else rooms.for_root
        return room, sample._replace(at=asyncio.get_running_loop().time())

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
        writers, sample = await read_in_thread(measure)
        disk.measuring_s = asyncio.get_running_loop().time() - began
        return writers, sample._replace(at=began)

    def _writer(self, container: Container) -> Writer:
        tasks = self._reclaimer.tasks
        task = tasks.task_of(container) if tasks else None
        directory = self._containers / container.id
        return Writer(
            id=container.id,
            service_id=task.service_id if task else "",
            may_stop=tasks is not None and tasks.may_stop(container),
            places=tuple(disk_writers.places_of(container, directory)),
            is_stateful=tasks is not None and tasks.is_stateful(container),
        )

    async def _is_needed_by_data(self, disk: _Disk) -> bool:
        """Whether a stateful task or the Raft log is on the disk."""
        if disk.has_database:
            return True
        raft = self._state_dir / SWARM_DIRECTORY / "raft"
        return await read_in_thread(_is_on_disk, raft, disk.directory)

    async def _evict(
        self, disk: _Disk, runaways: list[Growth], now: Sample, *, inodes: bool
    ) -> None:
        """Stop the tasks of one service. Unless that frees the space, the next ones only read."""
        disk.growers = []
        tasks = self._reclaimer.tasks
        kills = (self._kill(runaway, now, inodes=inodes) for runaway in runaways)
        stopped = list(filter(None, await asyncio.gather(*kills)))
        if tasks is None or not stopped:
            return
        for one in stopped:
            if one.place.kind != OWN_FILES:
                continue
            if await tasks.empty_temporary_directories(one.container):
                name = one.task.service_annotations.name
                self._reclaimer.record(f"{TEMPORARY_FILES}: {name}", inodes=inodes)
        await run_in_thread_shielded(show_freed_space, disk.directory)
        disk.room, disk.room_for_root = await read_in_thread(_read_disk, disk.directory)
        level = disk_policy.levels(disk.room_for_root, disk.room_for_root, 0)[inodes]
        taken = disk_policy.total(runaways)
        if level.free - now.free > taken // 2:
            return
        needed = disk_policy.room_to_write_again(level, taken)
        for one in stopped:
            earlier = self._holds.by_service.get(one.task.service_id)
            self._holds.by_service[one.task.service_id] = Hold(
                spec=spec_digest(one.task.spec),
                directory=str(disk.directory),
                inodes=inodes,
                free=level.free + needed,
                text=_warning(one, _amount(needed, inodes)),
                paths=tuple(sorted({*_paths(one), *(earlier.paths if earlier else ())})),
            )
        await self._holds.save()

    async def _kill(self, runaway: Growth, now: Sample, *, inodes: bool) -> _Stopped | None:
        """Kill a task and record that. Return None if it has ended by itself."""
        tasks = self._reclaimer.tasks
        place = runaway.place
        size = now.sizes.get(place) or runaway.amount
        try:
            container = self._engine.find(runaway.writer.id)
            task = tasks.task_of(container) if tasks else None
            if task is None or not container.has_process:
                return None
            container.current.error = (
                f"stopped because it was filling the disk: {_amount(size, inodes)} in {place.name}"
            )
            self._evicted.append(task.id)
            await self._engine.kill(container.id)  # in a grace period, it would take the rest
        except (NotFound, Conflict):
            return None
        victim = Consumer(
            name=task.service_annotations.name,
            service_id=task.service_id,
            task_id=task.id,
            before=max(size - runaway.amount, 0),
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
        return _Stopped(container, task, place)


def _paths(stopped: _Stopped) -> list[str]:
    """Return where the container has the place that it has filled."""
    if stopped.place.kind == OWN_FILES:
        return [ROOT]
    mounts = stopped.container.record.mounts
    return [mount.destination for mount in mounts if mount.source == stopped.place.path]


def _warning(stopped: _Stopped, needed: str) -> str:
    name = stopped.task.service_annotations.name
    text = (
        f"{DISK_FULL}: {name} has filled {stopped.place.name}, and has only read-only access now; "
        f"it writes again by itself when {needed} have been freed, or at once after "
        f"`shoal service update --force {name}`"
    )
    if stopped.place.kind == OWN_FILES:
        text += f"; after that, delete the old files there: shoal rm {stopped.container.id[:12]}"
    return text


def _amount(count: int, inodes: bool) -> str:
    return f"{count} inodes" if inodes else format_size(count)


def _is_on_disk(path: Path, directory: Path) -> bool:
    return path.exists() and os.stat(path).st_dev == os.stat(directory).st_dev


def _wait_for_change(
    rooms: Mapping[Path, DiskSpace], pause_s: float, stop: threading.Event
) -> float:
    """Return when a disk has changed, or after LOOK_MAX_S: for how long none had changed."""
    calm_s = 0.0
    with contextlib.suppress(OSError):  # it was unmounted
        while not stop.wait(pause_s) and calm_s + pause_s < disk_policy.LOOK_MAX_S:
            if any(disk_policy.has_changed(old, read_disk_space(at)) for at, old in rooms.items()):
                break
            calm_s += pause_s
    return calm_s


def _read_disk(directory: Path) -> _Rooms:
    return _Rooms(read_disk_space(directory), disk_writers.room_for_root(directory))


def _read_rooms(directories: Collection[Path]) -> dict[Path, _Rooms]:
    rooms = {}
    for directory in directories:
        with contextlib.suppress(OSError):  # it was unmounted
            rooms[directory] = _read_disk(directory)
    return rooms
