"""Tests how a node's audit records get to the leader."""

import asyncio
import contextlib
import datetime as dt
import logging
from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pytest

from common.asyncio_tasks import cancel_and_wait
from common.errors import NoLeader, NotFound, ShoalError
from common.model.audit import AuditRecord
from node.membership import audit_outbox
from node.membership.audit_outbox import AuditOutbox
from node.membership.peer_api.cluster_listener import BODY_LIMIT


def record(name: str, **fields: Any) -> AuditRecord:
    now = dt.datetime.now(dt.UTC)
    return AuditRecord(time=now, who="a", via="user", action="x", kind="y", name=name, **fields)


class Leader:
    def __init__(self, error: ShoalError | None = None) -> None:
        self.error = error
        self.batches: list[list[AuditRecord]] = []

    async def send(self, batch: list[AuditRecord]) -> None:
        await asyncio.sleep(0.01)
        if self.error is not None:
            raise self.error
        assert len(msgspec.json.encode(batch)) < BODY_LIMIT
        self.batches.append(batch)

    @property
    def records(self) -> list[AuditRecord]:
        return [one for batch in self.batches for one in batch]


@contextlib.asynccontextmanager
async def running(leader: Leader) -> AsyncIterator[AuditOutbox]:
    outbox = AuditOutbox(leader.send)
    async with asyncio.TaskGroup() as group:
        task = group.create_task(outbox.run())
        yield outbox
        await asyncio.sleep(60)  # of virtual time
        await cancel_and_wait(task)


async def test_a_flood_of_refusals_is_counted_in_few_writes_and_holds_nothing_up() -> None:
    leader = Leader()
    async with running(leader) as outbox:
        for number in range(6000):  # for a minute
            outbox.add(record("same" if number % 2 else str(number), refused=True))
            if number == 3000:
                outbox.add(record("served"))
                await asyncio.sleep(0.1)
                assert "served" in [one.name for one in leader.records]
            await asyncio.sleep(0.01)
    refusals = [one for one in leader.records if one.refused]
    assert sum(one.count for one in refusals) == 6000
    assert len(leader.batches) <= 15
    assert max(map(len, leader.batches)) <= audit_outbox.REFUSALS_WAITING_MAX + 1


async def test_records_wait_for_a_leader_in_order_and_the_rest_is_counted_and_logged(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO)
    leader, names = Leader(NoLeader()), [str(n) for n in range(audit_outbox.WAITING_MAX + 3)]
    async with running(leader) as outbox:
        for name in names:
            outbox.add(record(name))
        await asyncio.sleep(60)
        leader.error = None
    *kept, overflow = leader.records
    assert [one.name for one in kept] == names[:-3]
    assert (overflow.action, overflow.count) == ("overflow", 3)
    assert [vars(line)["object"] for line in caplog.records] == names[-3:]


@pytest.mark.parametrize("error", [NoLeader(), NotFound("an earlier release")])
async def test_a_record_that_no_manager_takes_is_logged_once(
    error: ShoalError, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    async with running(Leader(error)) as outbox:
        outbox.add(record("web"))
    outbox.add(record("late"))
    assert [vars(line)["object"] for line in caplog.records] == ["web", "late"]
