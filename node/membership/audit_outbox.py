"""Carries the audit records of this node to the leader. No request waits for that.

A record that cannot get there is written to the daemon's log instead.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable

import msgspec
from msgspec.structs import replace

from common.errors import ShoalError, Unavailable
from common.model.audit import AuditRecord
from node.host.audit_logging import log_audit_record

log = logging.getLogger(__name__)

BATCH_BYTES = 48 << 10  # a manager accepts bodies of 64 KiB
WAITING_MAX, PAUSE_S = 1000, 0.5
# Anybody with a certificate can cause refusals, so few of them get into the Raft log.
REFUSALS_WAITING_MAX, REFUSALS_PAUSE_S = 20, 5.0

Send = Callable[[list[AuditRecord]], Awaitable[object]]


class AuditOutbox:
    def __init__(self, send: Send) -> None:
        """`send` raises Unavailable if it is worth another try."""
        self._requests = _Queue(send, WAITING_MAX, PAUSE_S)
        self._refusals = _Queue(send, REFUSALS_WAITING_MAX, REFUSALS_PAUSE_S)

    def add(self, record: AuditRecord) -> None:
        (self._refusals if record.refused else self._requests).add(record)

    async def run(self) -> None:
        """Send records until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._requests.run(), name="audit of requests")
            group.create_task(self._refusals.run(), name="audit of refusals")


class _Queue:
    def __init__(self, send: Send, waiting_max: int, pause_s: float) -> None:
        self._send = send
        self._waiting_max = waiting_max
        self._pause_s = pause_s
        self._waiting: list[AuditRecord] = []
        self._sending = 0  # so many of the first waiting records are under way
        self._news = asyncio.Event()
        self._has_ended = False

    def add(self, record: AuditRecord) -> None:
        if self._has_ended:
            log_audit_record(record)
            return
        is_full = len(self._waiting) - self._sending >= self._waiting_max
        if is_full and self._find_duplicate(record) is None:
            log_audit_record(record)
            record = _overflow(record)
        if (place := self._find_duplicate(record)) is None:
            self._waiting.append(record)
        else:
            twin = self._waiting[place]
            self._waiting[place] = replace(twin, count=twin.count + 1)
        self._news.set()

    def _find_duplicate(self, record: AuditRecord) -> int | None:
        """Return the place of a waiting record that can count `record`, too.

        Requests that were served are counted only by the last record, to keep their order.
        """
        begin = self._sending if record.refused else max(self._sending, len(self._waiting) - 1)
        for place in range(begin, len(self._waiting)):
            if replace(self._waiting[place], time=record.time, count=1) == record:
                return place
        return None

    async def run(self) -> None:
        self._has_ended = False
        try:
            while True:
                await self._news.wait()
                self._news.clear()
                await self._send_waiting()
                await asyncio.sleep(self._pause_s)
        finally:
            self._has_ended = True
            while self._waiting:
                log_audit_record(self._waiting.pop(0))

    async def _send_waiting(self) -> None:
        left = len(self._waiting)
        while left > 0:
            batch = _batch(self._waiting)
            self._sending = len(batch)
            try:
                await self._send(batch)
            except Unavailable:
                self._news.set()
                return
            except Exception as error:  # the node also works without its audit records
                # Managers that do not have the audit log yet answer with a ShoalError.
                if not isinstance(error, ShoalError):
                    log.exception("cannot send audit records")
                for record in batch:
                    log_audit_record(record)
            finally:
                self._sending = 0
            del self._waiting[: len(batch)]
            left -= len(batch)


def _batch(waiting: list[AuditRecord]) -> list[AuditRecord]:
    size = 0
    for count, record in enumerate(waiting):
        size += len(msgspec.json.encode(record))
        if count and size > BATCH_BYTES:
            return waiting[:count]
    return waiting[:]


def _overflow(record: AuditRecord) -> AuditRecord:
    """Return the record that counts `record`, for which there is no room."""
    return AuditRecord(
        time=record.time,
        who="",
        via="",
        action="overflow",
        kind="audit",
        refused=record.refused,
        error="too many requests at once; see the log of this node's daemon",
    )
