"""Compares the kernel's network state with the endpoint table, and repairs the differences.

This happens regularly, and soon after another program may have changed the kernel's state.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial

from common.errors import ShoalError
from worker.network.controller.dataplane import DataPlane, Part
from worker.network.controller.operation_queue import OperationQueue
from worker.network.drift import Drift, DriftCounters, summarize_drift
from worker.network.netns import NetnsThread

# minimum number of seconds between two complete comparisons of the kernel with the endpoint table
_AUDIT_S = 30.0
# minimum number of seconds between checks for changes by other programs, in case a notification of
# the kernel was missed
_WATCH_S = 2.0
# seconds to wait after a notification of the kernel, because several often come together
_SETTLE_S = 0.02
_AUDIT_SHARE = 100.0  # regular comparisons with the kernel take at most 1/100 of the time
_NOTIFIED_SHARE = 10.0  # comparisons after the kernel's notifications take at most 1/10 of the time

log = logging.getLogger(__name__)


class DriftAuditor:
    """Compares the kernel with the endpoint table regularly, and repairs the differences.

    Use it only on the event loop. `repair` is called in turn, and acts if `machine` is damaged.
    """

    def __init__(
        self,
        *,
        helper: NetnsThread,
        machine: DataPlane,
        counts: DriftCounters,
        operations: OperationQueue,
        repair: Callable[[], Awaitable[None]],
    ) -> None:
        self._helper = helper
        self._machine = machine
        self._counts = counts
        self._operations = operations
        self._repair = repair
        # time of the next complete comparison with the kernel, by the event loop's clock
        self._all_at = self._now() + _AUDIT_S
        # before this time, the kernel's notifications start no comparison with the endpoint table
        self._free_at = 0.0
        self._worked_s = 0.0  # time of the current comparison, without waiting for its turns
        self._plan(_WATCH_S)

    def close(self) -> None:
        """Stop comparing the kernel with the endpoint table.

        Call this before the sockets for the kernel's notifications are closed.
        """
        self._timer.cancel()
        self._listen(False)

    async def audit(self) -> list[Drift]:
        """Compare the kernel with the endpoint table, repair differences, and return them.

        Each part of the kernel's network state is compared on its own, so that other network
        operations can run in between.
        """
        found = []
        for part in self._machine.parts_to_audit():
            found += await self._operations.run_serialized(partial(self._audit_part, part))
        self._counts.audits += 1
        return found

    async def _audit_part(self, part: Part) -> list[Drift]:
        began = self._now()
        try:
            await self._repair()
            found = await self._helper.run(self._machine.find_drift, part)
            if found:
                self._counts.record(found)
                log.warning("repairing the network of this node: %s", summarize_drift(found))
                self._machine.damaged = True
                await self._repair()
            return found
        finally:
            self._worked_s += self._now() - began

    async def _compare(self) -> None:
        """Compare the kernel with the endpoint table, and plan the next comparison.

        Differences are repaired. Overlays and sandboxes are compared only if a complete comparison
        is due. Otherwise, only the machine's network interfaces, settings and firewall rules are
        compared, and only if another program may have changed some of them.
        """
        began, self._worked_s = self._now(), 0.0
        is_time = began >= self._all_at
        try:
            if is_time:
                await self.audit()
            elif not await self._helper.run(self._machine.is_unmodified):
                await self._operations.run_serialized(
                    partial(self._audit_part, self._machine.parts_to_audit()[0])
                )
        except (OSError, ShoalError) as error:
            if self._operations.opened:
                log.warning("cannot check the networks of this node: %s", error)
        finally:
            took_s = self._worked_s
            self._free_at = began + _NOTIFIED_SHARE * took_s
            if is_time:
                self._all_at = began + max(_AUDIT_S, _AUDIT_SHARE * took_s)
            if self._operations.opened:
                self._plan(max(_WATCH_S, _AUDIT_SHARE * took_s))

    def _plan(self, wait_s: float) -> None:
        """Plan the next comparison of the kernel with the endpoint table.

        It starts in `wait_s` seconds, or soon after the kernel's next notification.
        """
        self._timer = asyncio.get_running_loop().call_later(wait_s, self._begin)
        self._listen(True)

    def _compare_soon(self) -> None:
        """Compare the kernel with the endpoint table soon, because the kernel sent a notification.

        `DataPlane.is_unmodified` reads the notification.
        """
        self._listen(False)
        self._timer.cancel()
        wait_s = max(_SETTLE_S, self._free_at - self._now())
        self._timer = asyncio.get_running_loop().call_later(wait_s, self._begin)

    def _begin(self) -> None:
        self._listen(False)
        if self._operations.opened:
            self._operations.run_in_background(self._compare())

    def _listen(self, on: bool) -> None:
        loop = asyncio.get_running_loop()
        for sock in self._machine.notification_sockets:
            if on:
                loop.add_reader(sock, self._compare_soon)
            else:
                loop.remove_reader(sock)

    def _now(self) -> float:
        return asyncio.get_running_loop().time()
