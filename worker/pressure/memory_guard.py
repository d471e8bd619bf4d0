"""Keeps the limits of the memory fence up to date, and records each kill as a shortage."""

import asyncio
import contextlib
import logging
import os
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from common.asyncio_tasks import run_in_thread_shielded
from common.clock import Clock
from common.model.alert import Consumer, Shortage, ShortageKind
from worker.engine.engine import Engine
from worker.engine.memory_fence import FIRST_TO_DIE, GROWER_SCORE, TASK_SCORE
from worker.engine.model.container import BUILD, Container
from worker.pressure import memory_limits
from worker.pressure.memory_limits import Growth, Slot
from worker.pressure.shortage_log import ShortageLog
from worker.runtime.cgroups.fence import fence_of

log = logging.getLogger(__name__)

_LOOK_S = 1.0  # between two looks at the fence as a whole, which read three files
_CALM_LOOKS = 20  # after so many looks without a change, all containers are measured anyway
_PAUSE_S = 0.2  # at least between two looks, however many processes are killed
_AMPLE = 4 << 30  # more than a task takes between two looks
_AMPLE_LOOKS = 5  # with ample memory, the tasks that start in so many looks are measured together
_BACKUP_NAMES = "shoal-"  # the containers of builds have random names
_KILLS_MAX = 256  # that wait for the next measurement


class _Running(NamedTuple):
    container: Container
    cgroup: str


class _Totals(NamedTuple):
    """What the fence holds, and its limit."""

    held: int = 0
    limit: int = 0


class _Measurement(NamedTuple):
    fence_limit: int
    used: Mapping[str, int]
    growth: Growth


class _Kill(NamedTuple):
    container: Container
    process: str
    at_own_limit: bool


class MemoryGuard:
    """Knows what each container holds, which has grown, and how much tasks can still get.

    With `resource_guards = false`, it only measures and records kills.
    """

    def __init__(
        self,
        engine: Engine,
        shortages: ShortageLog,
        clock: Clock,
        *,
        total: Callable[[], int],
        available: Callable[[], int],
        swap: Callable[[], int],
    ) -> None:
        """`total`, `available` and the free `swap` are the machine's, in bytes. They may block."""
        self._engine = engine
        self._fence = engine.fence
        self._memory = engine.fence.memory
        self._shortages = shortages
        self._clock = clock
        self._read_total = total
        self._read_available = available
        self._read_swap = swap
        self._wake = asyncio.Event()
        self._kills: list[_Kill] = []
        self._totals = _Totals()
        self._has_started = False  # whether a container has entered the fence since `measure`
        self._slots: list[Slot] = []
        self._inside = Growth()  # of the tasks in the fence
        self._anywhere = Growth()  # of all containers
        # The id of the grower whose score is raised. None: an earlier daemon may have raised any.
        self._raised: str | None = None
        # Bytes that each running container holds, without caches, by the container's id.
        self.used: Mapping[str, int] = {}
        # Returns the score that a task would start with, by its id and its container's variables;
        # None if the task is unknown. Replaced when an agent is created.
        self.score_of_task: Callable[[str, Iterable[str]], int | None] = lambda *_: None
        self._rescored: set[str] = set()  # ids of containers that `_rescore` has dealt with
        self._fence.first_limits = self._first_limits
        self._fence.on_kill = self._on_kill

    @property
    def available(self) -> int:
        """Bytes that tasks can still get before one is killed. Builds give way to them."""
        tasks = sum(slot.held for slot in self._slots if slot.path != self._fence.builds)
        return max(self._totals.limit - tasks - memory_limits.margin(self._totals.limit), 0)

    @property
    def _step(self) -> int:
        return memory_limits.growth_step(self._totals.limit)

    async def open(self) -> None:
        """Measure for the first time, and clean up after an earlier daemon."""
        await run_in_thread_shielded(self._fence.remove_stray_slots, self._engine.list(all=True))
        if not self._fence.enabled:
            await run_in_thread_shielded(self._memory.lift, self._fence.path)
        await self.measure()

    async def run(self) -> None:
        """Follow the use of memory until cancelled. The shim then lifts the limits."""
        calm = 0
        while True:
            await asyncio.sleep(_PAUSE_S)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_LOOK_S - _PAUSE_S):
                    await self._wake.wait()
            calm += 1
            try:
                after_start = _AMPLE_LOOKS if self.available > _AMPLE else 1
                looks = after_start if self._has_started else _CALM_LOOKS
                is_due = self._wake.is_set() or calm >= looks
                if is_due or await self._has_changed():
                    calm = 0
                    await self.measure()
            except OSError as error:
                log.warning("cannot measure the memory of containers: %s", error)

    async def _has_changed(self) -> bool:
        """Whether the limits are out of date by enough to use up a part of the margin."""
        now, last = await run_in_thread_shielded(self._read_totals), self._totals
        drift = abs(now.held - last.held) + abs(now.limit - last.limit)
        return drift > memory_limits.margin(last.limit) // 4

    async def measure(self) -> None:
        """Measure all containers, set the limits, and record the kills since the last time."""
        self._wake.clear()
        self._has_started = False
        kills = self._kills
        self._kills = []
        known = self._engine.list(all=True)
        cgroup = self._engine.freezer.cgroup
        running = [_Running(each, cgroup(each)) for each in known if each.has_process]
        earlier = _Measurement(self._totals.limit, self.used, self._anywhere)
        await run_in_thread_shielded(self._update, running)
        for kill in kills:
            self._shortages.record(self._shortage(kill, earlier))
        if self._fence.enabled:
            await self._rescore(running)

    async def _rescore(self, running: list[_Running]) -> None:
        """Let the apps that 0.5.0 has started with a database's score die before the database.

        They cannot enter the fence, because memory stays counted where it was first used.
        """
        self._rescored &= self.used.keys()
        for container, cgroup in running:
            is_protected = container.task_id and not container.host_config.oom_score_adj
            if not is_protected or container.id in self._rescored:
                continue
            score = self.score_of_task(container.task_id, container.config.env or ())
            if score is not None:
                self._rescored.add(container.id)
            if score:
                await run_in_thread_shielded(self._fence.replace_score, cgroup, 0, score)

    # --- in a thread

    def _read_totals(self) -> _Totals:
        # If the fence changes meanwhile, the larger figure errs on the side of not killing.
        before = self._held(self._fence.path)
        available = self._read_available()
        held = max(before, self._held(self._fence.path))
        limit = memory_limits.fence_limit(
            total=self._read_total(), available=available, held=held, limit=self._totals.limit
        )
        return _Totals(held, limit)

    def _held(self, path: str) -> int:
        try:
            return self._memory.held(path)
        except FileNotFoundError:
            return 0

    def _update(self, running: list[_Running]) -> None:
        self._totals = self._read_totals()
        self.used = {each.container.id: self._held(each.cgroup) for each in running}
        tasks = [
            each
            for each in running
            if each.container.task_id and fence_of(each.cgroup) == self._fence.path
        ]
        self._anywhere = self._anywhere.after(self.used, self._step)
        # Growth within a reservation is what the user has asked for.
        unreserved = {
            task.id: max(self.used[task.id] - task.host_config.memory_reservation, 0)
            for task, _ in tasks
        }
        self._inside = self._inside.after(unreserved, self._step)
        builds = Slot(self._fence.builds, self._held(self._fence.builds), FIRST_TO_DIE)
        share = memory_limits.share_with_swap(self._totals.limit, len(tasks), self._read_swap())
        self._slots = [*(self._slot(task, share) for task in tasks), builds]
        if self._fence.enabled:
            self._set_limits()
        self._set_scores(tasks, builds)

    def _slot(self, task: _Running, share: int) -> Slot:
        container = task.container
        return Slot(
            path=os.path.dirname(task.cgroup),
            held=self.used[container.id],
            score=container.host_config.oom_score_adj,
            reserved=container.host_config.memory_reservation,
            allowance=max(self._inside.allowance(container.id, self._step), share),
        )

    def _set_limits(self) -> None:
        fence = self._totals.limit
        slots = [slot._replace(limit=self._limit(slot.path)) for slot in self._slots]
        present = {slot.path: slot.limit for slot in slots}
        present[self._fence.path] = self._limit(self._fence.path)
        limits = memory_limits.slot_limits(fence, slots) | {self._fence.path: fence}
        for path, limit in limits.items():
            if abs(limit - present[path]) > memory_limits.margin(fence) // 8:
                # The cgroup may be gone, or have grown; the next look then corrects the limit.
                with contextlib.suppress(OSError):
                    self._memory.set_limit(path, limit)
        reserved = {slot.path: slot.reserved for slot in slots if slot.reserved}
        for path, size in (reserved | {self._fence.path: sum(reserved.values())}).items():
            with contextlib.suppress(OSError):
                self._memory.pass_on_reservation(path, size)

    def _limit(self, path: str) -> int:
        try:
            return self._memory.limit(path)
        except FileNotFoundError:
            return 0

    def _set_scores(self, tasks: list[_Running], builds: Slot) -> None:
        """Make the grower the kernel's first choice while the fence is nearly full.

        Builds go first, and a score that a user has set stays.
        """
        fence = self._totals.limit
        is_tight = fence - self._totals.held < 2 * self._step
        grower = self._inside.grower
        has_builds = builds.held >= memory_limits.margin(fence)
        raised = ""
        if self._fence.enabled and grower and is_tight and not has_builds:
            raised = grower.id
        for container, cgroup in tasks:
            if container.host_config.oom_score_adj != TASK_SCORE:
                continue
            if container.id == raised:
                self._fence.replace_score(cgroup, TASK_SCORE, GROWER_SCORE)
            elif self._raised is None or container.id == self._raised:
                self._fence.replace_score(cgroup, GROWER_SCORE, TASK_SCORE)
        self._raised = raised

    def _first_limits(self, container: Container, path: str) -> dict[str, int]:
        """Return the limits for a container that starts in the slot `path`, and for the fence."""
        self._has_started = True
        if self.available > _AMPLE and path != self._fence.builds:
            # Measuring again would slow each start down. `measure` corrects the limit.
            return {path: self.available}
        totals = self._read_totals()
        builds = Slot(self._fence.builds, self._held(self._fence.builds), FIRST_TO_DIE)
        slots = [Slot("tasks", max(totals.held - builds.held, 0), score=0), builds]
        if path != builds.path:
            host = container.host_config
            new = Slot(path, 0, host.oom_score_adj, reserved=host.memory_reservation)
            tasks = len(self._slots)  # the new one counts in place of the builds
            share = memory_limits.share_with_swap(totals.limit, tasks, self._read_swap())
            slots.append(new._replace(allowance=share))
        limit = memory_limits.slot_limits(totals.limit, slots)[path]
        return {path: limit, self._fence.path: totals.limit}

    # --- kills

    def _on_kill(self, container: Container, process: str) -> None:
        if len(self._kills) < _KILLS_MAX:
            self._kills.append(_Kill(container, process, bool(container.killed_at_own_limit)))
        self._wake.set()

    def _shortage(self, kill: _Kill, earlier: _Measurement) -> Shortage:
        container = kill.container
        before = earlier.growth.before(container.id)
        if kill.at_own_limit:
            kind = ShortageKind.TASK_MEMORY
            victim = _consumer(container, before, container.host_config.memory)
            grower: Consumer | None = victim
        else:
            kind = ShortageKind.NODE_MEMORY
            victim = _consumer(container, before, self._held_at_kill(container, earlier))
            grower = self._grower(victim, container, earlier)
        return Shortage(
            kind=kind, at=self._clock.now(), victim=victim, process=kill.process, grower=grower
        )

    def _held_at_kill(self, victim: Container, earlier: _Measurement) -> int:
        """Estimate what a container held when it was killed; it may have grown unseen.

        In the fence, it must have had the room that the others do not hold.
        """
        left = self.used.get(victim.id, 0)
        measured = max(left, earlier.used.get(victim.id, 0))
        if not self._fence.slot_for(victim):
            return measured
        fence = min(earlier.fence_limit, self._totals.limit)
        return max(measured, fence - memory_limits.margin(fence) - (self._totals.held - left))

    def _grower(
        self, victim: Consumer, killed: Container, earlier: _Measurement
    ) -> Consumer | None:
        """Return what has grown last: the victim, or another container."""
        grower = self._anywhere.grower
        is_another = grower is not None and grower.id != killed.id
        # What the victim grew before another container became the grower is not the cause.
        unseen = victim.now - earlier.used.get(killed.id, 0)
        growth = unseen if is_another else victim.now - victim.before
        if growth >= self._step:
            return victim
        for container in self._engine.list(all=True):
            if grower and container.id == grower.id:
                return _consumer(container, grower.before, self.used[grower.id])
        return None


def _consumer(container: Container, before: int, now: int) -> Consumer:
    labels = container.config.labels or {}
    if container.task_id:
        return Consumer(
            name=labels.get("com.docker.swarm.service.name", container.name),
            service_id=labels.get("com.docker.swarm.service.id", ""),
            task_id=container.task_id,
            before=before,
            now=now,
        )
    name = container.name
    if container.owner == BUILD:
        name = "a backup" if container.name.startswith(_BACKUP_NAMES) else "a build"
    return Consumer(name=name, before=before, now=now)
