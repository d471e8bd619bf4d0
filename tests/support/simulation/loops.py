"""Runs the leader's control loops without timers, until they have nothing to do."""

import datetime as dt
import functools

from manager.control.chunked_iteration import exhaust_iterator
from manager.control.loop import Loop
from manager.store.store import Store, Tx
from tests.support.fakes.memory_proposer import LoopClock

ROUNDS_MAX = 200


class Loops:
    """Runs the control `loops` on `store`.

    Their state is restored at once, and `settle` runs them.
    """

    def __init__(self, store: Store, *loops: Loop) -> None:
        self._store = store
        self.loops = loops
        self._clock = LoopClock()
        view, self._watcher = store.view(), store.watch()
        for loop in loops:
            exhaust_iterator(loop.load_state(view))

    async def settle(self) -> None:
        """Run all loops until none has work. Raises AssertionError if they never finish."""
        for _ in range(ROUNDS_MAX):
            events = self._watcher.take_events()
            for event in events:
                for loop in self.loops:
                    loop.on_event(event)
            dirty = [loop for loop in self.loops if loop.is_dirty or self._due(loop)]
            if not events and not dirty:
                return
            for loop in dirty:
                await self._store.update(functools.partial(self._reconcile, loop))
        raise AssertionError(f"not settled after {ROUNDS_MAX} rounds: {dirty}")

    @property
    def now(self) -> dt.datetime:
        return self._clock.now()

    def _reconcile(self, loop: Loop, tx: Tx) -> None:
        loop.reconcile(tx, self.now)

    def _due(self, loop: Loop) -> bool:
        return loop.wake_at is not None and loop.wake_at <= self._clock.now()
