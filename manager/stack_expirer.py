"""Removes the stacks whose time is over, and then their volumes.

A clock can be wrong by years. So the leaders also count the time that has passed, with the event
loop's clock, and store the count once an hour. A stack expires when both agree. Time without a
leader, and the part of an hour that a former leader has not stored, only delay that.

Each step is stored, so a new leader continues where another has stopped.
"""

import asyncio
import contextlib
import logging
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from common.clock import Clock
from common.errors import Conflict, ShoalError, describe_error
from common.model.audit import AuditRecord, sanitize_audit_text
from common.model.base import Annotations
from common.model.stack import Stack, StackExpiry, StackSpec
from manager.api.stacks import Stacks
from manager.audit import storage
from manager.deployments import expiry as rules
from manager.deployments import removed_stacks
from manager.store.store import Store, Tx
from manager.volume_operations import expired_volumes
from manager.volume_operations.node_volumes import VolumeRequester
from manager.volume_operations.removal import VolumeRemoval, in_order_of_removal

log = logging.getLogger(__name__)

LOOK_S = 30.0
COUNT_S = 3600  # how often the count is stored
RETRY_S = 600.0  # an attempt to remove a volume makes its nodes measure it


class _Count(NamedTuple):
    """The stored expiry of a stack, and when this leader has first seen it."""

    expiry: StackExpiry
    since: float


class StackExpirer:
    """Lets stacks expire while this manager leads."""

    def __init__(self, store: Store, stacks: Stacks, asks: VolumeRequester, clock: Clock) -> None:
        self._store = store
        self._stacks = stacks
        self._removal = VolumeRemoval(store, asks, None)
        self._clock = clock
        self._counts: dict[str, _Count] = {}
        self._retry_at: dict[str, float] = {}

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            await asyncio.sleep(LOOK_S)
            stacks = [stack for stack in self._store.view().all(Stack) if stack.expiry]
            ids = {stack.id for stack in stacks}
            self._counts = {id: count for id, count in self._counts.items() if id in ids}
            self._retry_at = {id: at for id, at in self._retry_at.items() if id in ids}
            for stack in stacks:
                if self._retry_at.get(stack.id, 0.0) <= _loop_time():
                    await self._attend(stack)

    async def _attend(self, stack: Stack) -> None:
        assert stack.expiry is not None
        name = stack.spec.name
        try:
            if stack.expiry.is_over:
                await self._remove_volumes(name, stack.expiry.volumes)
            elif stack.expiry.left_s:
                await self._count(stack, stack.expiry)
            elif rules.is_due(self._store.view(), stack, self._clock.now()):
                await self._stacks.commit(partial(self._expire, stack.id), StackSpec(name=name))
        except ShoalError as error:
            text = describe_error(error)
            log.warning("the expiry of stack %s has to wait: %s", name, text)
            if stack.id not in self._retry_at:
                with contextlib.suppress(ShoalError):  # the log has it, too
                    await self._store.update(lambda tx: _record(tx, name, "stack", name, text))
            self._retry_at[stack.id] = _loop_time() + RETRY_S

    async def _count(self, stack: Stack, expiry: StackExpiry) -> None:
        count = self._counts.get(stack.id)
        if count is None or count.expiry != expiry:
            self._counts[stack.id] = _Count(expiry, _loop_time())
            return
        passed_s = int(_loop_time() - count.since)
        if passed_s < min(expiry.left_s, COUNT_S):
            return
        counted = replace(expiry, left_s=max(expiry.left_s - passed_s, 0))

        def write(tx: Tx) -> None:
            if rules.stored_expiry(tx, stack.spec.name) == expiry:
                rules.store_expiry(tx, stack.spec.name, counted)

        await self._store.update(write)
        self._counts[stack.id] = _Count(counted, count.since + passed_s)

    def _expire(self, id: str, tx: Tx) -> None:
        stack = tx.get(Stack, id)
        # A deployment may have come meanwhile.
        if stack is None or stack.expiry is None or not rules.is_due(tx, stack, self._clock.now()):
            return
        name = stack.spec.name
        expiry = rules.with_anonymous_volumes(tx, name, stack.expiry)
        self._stacks.remove_objects(tx, name)
        left = tx.get(Stack, id) or Stack(id=id, spec=Annotations(name=name))
        tx.put(replace(left, expiry=replace(expiry, is_over=True)))
        _record(tx, name, "stack", name)

    async def _remove_volumes(self, stack: str, volumes: tuple[str, ...]) -> None:
        """Remove those that can go now. Raises the first error of the others."""
        errors = []
        for volume in volumes:
            if expired_volumes.is_being_released(self._store.view(), volume):
                continue
            try:
                await self._remove_volume(stack, volume)
            except ShoalError as error:
                errors.append(error)
        await self._store.update(partial(_forget_if_done, stack))
        if errors:
            raise errors[0]

    async def _remove_volume(self, stack: str, volume: str) -> None:
        def removable() -> set[tuple[str, str]]:
            return expired_volumes.removable_copies(self._store.view(), stack, volume)

        removed = False
        if removable():
            # Asking the nodes takes time, so the rules are checked again before each copy.
            for copy in in_order_of_removal(await self._removal.prepare(volume, stack=stack)):
                if (copy.name, copy.node_id) in removable():
                    errors = [step.error async for step in self._removal.execute([copy])]
                    if any(errors):
                        raise Conflict(errors[0])
                    removed = True
        await self._store.update(partial(_cross_off, stack, volume, removed))


def _cross_off(stack: str, volume: str, is_removed: bool, tx: Tx) -> None:
    expiry = rules.stored_expiry(tx, stack)
    if is_removed:
        _record(tx, stack, "volume", volume)
    if expiry is not None and expiry.is_over:
        left = tuple(name for name in expiry.volumes if name != volume)
        rules.store_expiry(tx, stack, replace(expiry, volumes=left))


def _forget_if_done(stack: str, tx: Tx) -> None:
    for stored in tx.find(Stack, name=stack):
        if stored.expiry is not None and stored.expiry.is_over and not stored.expiry.volumes:
            removed_stacks.retire(tx, stored)


def _record(tx: Tx, stack: str, kind: str, name: str, error: str = "") -> None:
    record = AuditRecord(
        time=tx.now,
        who="shoal",
        via="cluster",
        action="expire",
        kind=kind,
        name=name,
        stack=stack,
        error=sanitize_audit_text(error),
    )
    storage.append(tx, storage.CHANGES, [record])


def _loop_time() -> float:
    return asyncio.get_running_loop().time()
