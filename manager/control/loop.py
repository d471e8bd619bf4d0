"""Runs the control loops of the leader.

A loop remembers which objects have changed, and decides what to write. Its methods are not
coroutines, because `run` does all the waiting. So tests can call them directly.
"""

import asyncio
import contextlib
import datetime as dt
import functools
from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

from common.clock import Clock
from common.model.task import Task
from manager.control.chunked_iteration import STEP
from manager.store.store import Event, Store, Tx, View, Watcher, WatchLagged

QUIET_S = 0.003  # a loop starts its pass after this many seconds without a commit
MAX_PASS_DELAY_S = 0.1  # maximum delay of a pass in seconds, if there is no pause between commits
# If a loop waits until a certain time, it reads the clock again after this many seconds at the
# latest, because somebody may set the clock.
RECHECK_S = 10.0
# If somebody sets the clock back by more than this, the loop reads the whole state again.
SET_BACK = dt.timedelta(seconds=5)
# Seconds to wait after a pass that wrote nothing, if the loop asks for another pass.
PAUSE_S = 0.001
# After a step of at least this many seconds, all loops rest for this time. Heartbeats and commits
# take several turns of the event loop, so they would wait for several slow steps in a row.
SLOW_STEP_S = 0.25

# A function that chooses nodes for new tasks, before a loop writes the tasks to the store. See
# `Scheduler.place_new_tasks`.
PlaceTasks = Callable[[Tx, Sequence[Task], dt.datetime], dict[str, Task]]


def skip_placement(tx: Tx, tasks: Sequence[Task], now: dt.datetime) -> dict[str, Task]:
    """Choose no nodes, so that the scheduler places the tasks in its own pass."""
    return {}


class Loop(Protocol):
    """The interface of a control loop."""

    def load_state(self, view: View) -> Iterable[None]:
        """Forget all data, and read the whole state from `view`, for example after an election.

        This can happen in small steps (see `manager/control/chunked_iteration.py`). No other method
        is called until all steps are done.
        """

    def on_event(self, event: Event) -> None:
        """Record which objects may have to change because of `event`.

        The same event may come twice.
        """

    @property
    def is_dirty(self) -> bool:
        """Whether `reconcile` has anything to do."""
        ...

    def reconcile(self, tx: Tx, now: dt.datetime) -> None:
        """Write the changes that are needed, but only a limited number in one call."""

    @property
    def wake_at(self) -> dt.datetime | None:
        """Return the time at which `reconcile` has to run even without an event, or None."""
        ...


class LoopTurnLock:
    """Lets only one control loop calculate at a time, in small steps.

    Between two steps, the event loop handles timers and connections. So they wait for one step at
    most, even if many loops are busy.
    """

    def __init__(self) -> None:
        self._lock = asyncio.Lock()

    async def wait_for_turn(self) -> None:
        """Wait until the caller may calculate. The caller's turn ends at its next `await`."""
        await self._lock.acquire()
        loop = asyncio.get_running_loop()
        loop.call_soon(self._end_turn, loop, loop.time())

    def _end_turn(self, loop: asyncio.AbstractEventLoop, began: float) -> None:
        if loop.time() - began < SLOW_STEP_S:
            self._lock.release()
        else:
            loop.call_later(SLOW_STEP_S, self._lock.release)


async def run(loop: Loop, store: Store, clock: Clock, turns: LoopTurnLock | None = None) -> None:
    """Run `loop` until cancelled. Raises the errors of `loop` and of the store."""
    turns = turns or LoopTurnLock()
    # If a loop has the attribute `kinds`, only changes of these kinds of objects wake it. Without
    # the attribute, every change does.
    with store.watch(kinds=getattr(loop, "kinds", None)) as watcher:
        await _restore(loop, store, watcher, turns)
        before = clock.now()
        while True:
            before, was = clock.now(), before
            # If the clock was set back by more than SET_BACK, read the whole state again.
            # Otherwise, a loop that waits until a certain time would wait too long.
            if before < was - SET_BACK:
                await _restore(loop, store, watcher, turns)
            if _wanted(loop, clock):
                await turns.wait_for_turn()
                wrote = await store.update(functools.partial(_reconcile, loop, clock))
                await asyncio.sleep(0 if wrote or not _wanted(loop, clock) else PAUSE_S)
            else:
                await _wait(watcher, loop, clock)
            await _observe(loop, store, watcher, turns)


def _reconcile(loop: Loop, clock: Clock, tx: Tx) -> bool:
    loop.reconcile(tx, clock.now())
    return bool(tx.events)


def _wanted(loop: Loop, clock: Clock) -> bool:
    return loop.is_dirty or (loop.wake_at is not None and loop.wake_at <= clock.now())


async def _restore(loop: Loop, store: Store, watcher: Watcher, turns: LoopTurnLock) -> None:
    """Let `loop` read the whole state, including changes that are committed while it reads."""
    with contextlib.suppress(WatchLagged):
        watcher.take_events()  # drop these events, because their changes are already in the view
    steps = loop.load_state(store.view())
    await turns.wait_for_turn()
    for _ in steps:
        await turns.wait_for_turn()
    await _observe(loop, store, watcher, turns)


async def _observe(loop: Loop, store: Store, watcher: Watcher, turns: LoopTurnLock) -> None:
    """Pass all new events to `loop`. If events were lost, let it read the whole state again."""
    while True:
        try:
            events = watcher.take_events()
        except WatchLagged:
            await _restore(loop, store, watcher, turns)
            return
        for first in range(0, len(events), STEP):
            if first:
                await turns.wait_for_turn()
            for event in events[first : first + STEP]:
                loop.on_event(event)
        # If there were more than STEP events, new ones may have been committed while `loop`
        # processed them.
        if len(events) <= STEP:
            return


async def _wait(watcher: Watcher, loop: Loop, clock: Clock) -> None:
    """Wait for an event. If `loop.wake_at` is set, wait at most until that time.

    With `loop.wake_at`, the wait also ends after RECHECK_S seconds. After an event, wait for a
    pause between commits, so that one pass can process several events.
    """
    seconds: float | None = None
    if loop.wake_at is not None:
        seconds = min(max((loop.wake_at - clock.now()).total_seconds(), 0.0), RECHECK_S)
    if not await watcher.wait(seconds):
        return
    try:
        async with asyncio.timeout(MAX_PASS_DELAY_S):
            while await watcher.wait(QUIET_S):
                pass
    except TimeoutError:
        return
