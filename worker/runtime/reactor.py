"""The event loop of the shim process, with epoll and timers.

The shim starts containers and outlives the daemon. It does not use asyncio, so that it needs
little memory and can fork.
"""

import heapq
import os
import select
import time
from collections.abc import Callable

from worker.runtime import syscalls as sc

READ = select.EPOLLIN
WRITE = select.EPOLLOUT
URGENT = select.EPOLLPRI
Handler = Callable[[int], None]


class Reactor:
    """Calls a handler when its descriptor has an event, and an action when its time has come."""

    def __init__(self) -> None:
        self._epoll = select.epoll()
        self._handlers: dict[int, Handler] = {}
        self._timers: list[tuple[float, int, Callable[[], None]]] = []
        self._count = 0
        self.running = True

    def watch(self, fd: int, events: int, handler: Handler) -> None:
        self._epoll.register(fd, events)
        self._handlers[fd] = handler

    def modify(self, fd: int, events: int) -> None:
        """Change the events for which a descriptor is watched.

        With 0, only errors and hangups are reported.
        """
        self._epoll.modify(fd, events)

    def unwatch(self, fd: int) -> None:
        """Stop watching a descriptor. Call this before the descriptor is closed."""
        if self._handlers.pop(fd, None) is not None:
            self._epoll.unregister(fd)

    def reap(self, pidfd: int) -> None:
        """Reap a child when it has ended, and close its `pidfd`."""

        def ended(_: int) -> None:
            self.unwatch(pidfd)
            sc.reap(pidfd)
            os.close(pidfd)

        self.watch(pidfd, READ, ended)

    def call_later(self, seconds: float, action: Callable[[], None]) -> None:
        self._count += 1
        heapq.heappush(self._timers, (time.monotonic() + seconds, self._count, action))

    def run(self, after_turn: Callable[[], None]) -> None:
        """Handle events and timers until `running` is false.

        Call `after_turn` after each group of events and timers.
        """
        while self.running:
            wait = self._timers[0][0] - time.monotonic() if self._timers else -1.0
            ready = self._epoll.poll(max(wait, 0.0) if self._timers else -1.0, 256)
            for fd, events, handler in [(*one, self._handlers.get(one[0])) for one in ready]:
                # Another handler may just have closed this descriptor, and reused its number.
                if handler is not None and handler is self._handlers.get(fd):
                    handler(events)
            now = time.monotonic()
            while self._timers and self._timers[0][0] <= now:
                heapq.heappop(self._timers)[2]()
            after_turn()
