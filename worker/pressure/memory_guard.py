"""Limits the task that is growing and the builds, and records each kill as a shortage."""

import asyncio
import contextlib
import logging
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from common.asyncio_tasks import run_in_thread_shielded
from common.clock import Clock
from common.oom_scores import GROWER_SCORE, TASK_SCORE
from worker.engine.engine import Engine
from worker.engine.model.container import Container
from worker.pressure.memory_kills import Kill, Measurement, describe_kill
from worker.pressure.memory_limits import HEADROOM, MB, Growth, Limiter, Machine
from worker.pressure.shortage_log import ShortageLog
from worker.runtime.cgroups.machine_memory import Swap
from worker.runtime.cgroups.slots import MemoryUsage, own_slot, slot_of

log = logging.getLogger(__name__)

_UNGUARDED_PAUSE_S = 1.0
_CALM_S = 20.0  # after so long without a change, all containers are measured anyway
_PAUSES_AFTER_START = 5  # the tasks that start in so many pauses are measured together
_KILLS_MAX = 256  # that wait for the next measurement
_READINGS_MAX = 3
_STEADY = 4 * MB  # between two readings of a slot


class _Running(NamedTuple):
    container: Container
    cgroup: str


class MemoryGuard:
    """Knows what each container holds, which has grown, and how much tasks can still get.

    It looks at the machine's available memory several times a second, and measures the containers
    when that has changed. With `resource_guards = false`, it only measures and records kills.
    """

    def __init__(
        self,
        engine: Engine,
        shortages: ShortageLog,
        clock: Clock,
        *,
        total: Callable[[], int],
        available: Callable[[], int],
        swap: Callable[[], Swap],
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        """`total`, `available` and `swap` are the machine's, in bytes. They may block."""
        self._engine = engine
        self._slots = engine.slots
        self._memory = engine.slots.memory
        self._shortages = shortages
        self._clock = clock
        self._read_total = total
        self._read_available = available
        self._read_swap = swap
        self._monotonic = monotonic
        self._kills: list[Kill] = []
        self._has_started = False  # whether a container has started since `measure`
        self._machine = Machine()  # at the last look
        self._measured = Measurement(self._machine, {}, {}, {}, Growth())
        self._held_by_builds = 0
        self._task_growth = Growth()  # of the tasks that the guard may limit
        self._limiters: dict[str, Limiter] = {}  # by slot
        self._limited: set[str] = set()  # the slots of the grower and of builds
        self._giving_way = 0  # what containers with a higher score than the grower's hold
        # The id of the grower whose score is raised. None: an earlier daemon may have raised any.
        self._raised: str | None = None
        self._slots.on_start = self._on_start
        self._slots.on_kill = self._on_kill
        self._slots.room_for_builds = lambda: self.available

    @property
    def used(self) -> Mapping[str, int]:
        """Bytes that each running container holds, without caches, by the container's id."""
        return self._measured.used

    @property
    def available(self) -> int:
        """Bytes that tasks can still get before one is killed. Builds give way to them."""
        return max(self._measured.machine.available + self._held_by_builds - HEADROOM, 0)

    async def open(self) -> None:
        """Clean up after an earlier daemon, and measure for the first time."""
        await run_in_thread_shielded(self._slots.clean_up, self._engine.list(all=True))
        await self.measure()

    async def run(self) -> None:
        """Follow the use of memory until cancelled. The shim then lifts the limits."""
        loop = asyncio.get_running_loop()
        stop = threading.Event()
        # A build or a pull can keep all shared threads busy.
        thread = ThreadPoolExecutor(1, "memory")
        try:
            while True:
                try:
                    await loop.run_in_executor(thread, self._watch, stop)
                    await self.measure(thread)
                except OSError as error:
                    log.warning("cannot measure the memory of containers: %s", error)
                    await asyncio.sleep(_UNGUARDED_PAUSE_S)
        finally:
            stop.set()
            await run_in_thread_shielded(thread.shutdown)

    async def measure(self, thread: ThreadPoolExecutor | None = None) -> None:
        """Measure all containers, set the limits, and record the kills since the last time."""
        self._has_started = False
        kills = self._kills
        self._kills = []
        cgroup = self._engine.freezer.cgroup
        known = self._engine.list(all=True)
        running = [_Running(each, cgroup(each)) for each in known if each.has_process]
        killed_in = {slot_of(cgroup(kill.container)) for kill in kills}
        earlier = self._measured
        await asyncio.get_running_loop().run_in_executor(thread, self._update, running, killed_in)
        for kill in kills:
            self._shortages.record(describe_kill(kill, earlier, self._measured, self._clock.now()))

    def _on_start(self) -> None:
        self._has_started = True

    def _on_kill(self, container: Container, process: str) -> None:
        if len(self._kills) < _KILLS_MAX:
            at_own_limit = bool(container.killed_at_own_limit)
            has_slot = bool(self._slots.slot_for(container))
            self._kills.append(Kill(container, process, at_own_limit, has_slot))

    # --- in a thread

    def _watch(self, stop: threading.Event) -> None:
        """Keep the limits up to date, and return when the containers have to be measured."""
        began = self._monotonic()
        while not stop.wait(self._pause_s()):
            limited = [slot for slot in self._limited if self._limiters[slot].limit]
            for slot in limited:
                self._update_limit(slot)
            if not limited:
                self._look()
            waited_s = self._monotonic() - began
            if self._is_measurement_due(waited_s):
                return

    def _pause_s(self) -> float:
        if not self._slots.enabled:
            return _UNGUARDED_PAUSE_S
        now_s = self._monotonic()
        pauses = [self._limiters[slot].pause_s(now_s) for slot in self._limited]
        return min([self._machine.pause_s, *pauses])

    def _is_measurement_due(self, waited_s: float) -> bool:
        if self._kills or self._machine.differs_from(self._measured.machine):
            return True
        if self._has_started:
            return waited_s >= _PAUSES_AFTER_START * self._machine.pause_s
        return waited_s >= _CALM_S

    def _look(self) -> None:
        swap = self._read_swap() if self._machine.swap.total else Swap()
        self._machine = Machine(self._machine.total, self._read_available(), swap)

    def _update(self, running: list[_Running], killed_in: set[str]) -> None:
        available = self._read_available()
        usages = {each.container.id: self._usage(each.cgroup) for each in running}
        # Memory that has changed hands meanwhile must not count twice.
        available = min(available, self._read_available())
        machine = Machine(self._read_total(), available, self._read_swap())
        used = {id: usage.held for id, usage in usages.items()}
        containers = {container.id: container for container, _ in running}
        with_swap = {id: usage.total for id, usage in usages.items()}
        growth = self._measured.growth.after(with_swap, machine.step)
        builds = [each for each in running if slot_of(each.cgroup) == self._slots.builds]
        self._machine = machine
        self._held_by_builds = sum(used[build.id] for build, _ in builds)
        self._measured = Measurement(machine, containers, used, with_swap, growth)
        tasks = [each for each in running if own_slot(each.cgroup)]
        if not self._slots.enabled:
            self._set_scores(tasks, None)
            return
        self._follow_slots(tasks, usages, killed_in)
        grower = self._find_grower(tasks, usages)
        self._giving_way = _held_above(grower.container, self._measured) if grower else 0
        limited = [grower] if grower else []
        if self._held_by_builds >= HEADROOM:
            limited += builds
        self._set_limits(limited)
        # What has a higher score has to stay ahead of the grower.
        is_first = self._giving_way < HEADROOM and not _has_standalone_grower(self._measured)
        self._set_scores(tasks, grower if is_first else None)

    def _usage(self, path: str) -> MemoryUsage:
        try:
            return self._memory.usage(path)
        except FileNotFoundError:
            return MemoryUsage()

    def _find_grower(
        self, tasks: list[_Running], usages: Mapping[str, MemoryUsage]
    ) -> _Running | None:
        # Growth within a reservation is what the user has asked for.
        unreserved = {
            task.id: max(usages[task.id].total - task.host_config.memory_reservation, 0)
            for task, _ in tasks
        }
        self._task_growth = self._task_growth.after(unreserved, self._machine.step)
        grower = self._task_growth.grower
        return next((task for task in tasks if grower and task.container.id == grower.id), None)

    def _follow_slots(
        self, tasks: list[_Running], usages: Mapping[str, MemoryUsage], killed_in: set[str]
    ) -> None:
        """Note the room of each task, as any of them may be the next to grow."""
        now_s = self._monotonic()
        of_slots = {own_slot(cgroup): usages[task.id] for task, cgroup in tasks}
        of_slots[self._slots.builds] = MemoryUsage(self._held_by_builds)
        self._limiters = {slot: self._limiters.get(slot) or Limiter() for slot in of_slots}
        for slot, limiter in self._limiters.items():
            if slot in killed_in:
                limiter.note_kill(now_s)
            limiter.record(now_s, of_slots[slot], self._machine)

    def _set_limits(self, limited: list[_Running]) -> None:
        """Limit the slots of the containers `limited` if they grow, and lift all other limits."""
        self._limited = {slot_of(cgroup) for _, cgroup in limited}
        for slot, limiter in self._limiters.items():
            if limiter.limit and slot not in self._limited:
                self._memory.lift(slot)
                limiter.limit = None
        for _, cgroup in limited:
            with contextlib.suppress(OSError):  # the container has ended
                self._memory.hide_slot_limit(cgroup, self._machine.total)
        for slot in self._limited:
            self._update_limit(slot)

    def _update_limit(self, slot: str) -> None:
        limiter = self._limiters[slot]
        usage = self._look_at(slot)
        now_s = self._monotonic()
        giving_way = 0 if slot == self._slots.builds else self._giving_way
        limiter.record(now_s, usage, self._machine)
        limit = limiter.next_limit(now_s, self._machine, giving_way)
        if limit == limiter.limit:
            return
        # The slot may be gone, or have grown; the next look then corrects the limit.
        with contextlib.suppress(OSError):
            if limit is None:
                self._memory.lift(slot)
            else:
                self._memory.set_limit(slot, limit)
            limiter.limit = limit

    def _look_at(self, slot: str) -> MemoryUsage:
        """Look at the machine, and return what `slot` used at that moment, or rather less.

        The highest room of many looks counts, so the largest error upward would decide the limit.
        """
        after = self._usage(slot)
        for _ in range(_READINGS_MAX):
            before = after
            self._look()
            after = self._usage(slot)
            if abs(after.total - before.total) <= _STEADY:
                break
        return min(before, after)

    def _set_scores(self, tasks: list[_Running], first: _Running | None) -> None:
        """Make the task `first` the kernel's first choice, unless a user has set its score."""
        raised = first.container.id if first else ""
        for container, cgroup in tasks:
            if container.host_config.oom_score_adj != TASK_SCORE:
                continue
            if container.id == raised:
                self._slots.replace_score(cgroup, TASK_SCORE, GROWER_SCORE)
            elif self._raised is None or container.id == self._raised:
                self._slots.replace_score(cgroup, GROWER_SCORE, TASK_SCORE)
        self._raised = raised


def _held_above(task: Container, measured: Measurement) -> int:
    """Return what the containers hold whose score is higher than that of `task`."""
    score = task.host_config.oom_score_adj
    return sum(
        measured.used[other.id]
        for other in measured.containers.values()
        if other.host_config.oom_score_adj > score
    )


def _has_standalone_grower(measured: Measurement) -> bool:
    """Whether a container of `docker run` was the last to grow. No task should die for that."""
    grower = measured.growth.grower
    return grower is not None and not measured.containers[grower.id].owner
