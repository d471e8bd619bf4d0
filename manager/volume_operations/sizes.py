"""Asks nodes for the sizes of copies: for a list at once, and for `shoal why` in advance."""

import asyncio
import contextlib
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from common.errors import ShoalError, describe_error
from common.model.volume import CopyState, VolumeRecord, original_volume_name
from common.protocol.local_volumes import LIST, LocalVolume, VolumeRequest
from manager.control.chunked_iteration import STEP
from manager.queries import nodes
from manager.store.store import Store, Tx, View
from manager.store.watch import WatchLagged
from manager.volume_operations import copy_listing
from manager.volume_operations.copy_listing import VolumeCopyInfo
from manager.volume_operations.node_volumes import VolumeRequester
from manager.volume_rules import consumers, records, sharing
from manager.volume_rules.sharing import SharingMode

ANSWER_S = 15.0  # a node measures for up to 10 s, and a forwarded request may take 30 s
NODES_AT_ONCE = 32
BY_NAME_MAX = 4  # for more volumes, a node is asked to measure all that it has
# A new copy grows fastest. Later the pauses double, because measuring reads every directory.
FIRST_PAUSE_S, PAUSE_MAX_S = 30.0, 3600.0
PAUSE_S = 1.0  # changes within this time lead to one round of questions

Key = tuple[str, str, CopyState]  # node id, name and state: a new state is a reason to measure
Measured = dict[tuple[str, str], LocalVolume]  # by node id and name


async def measure_volumes(
    asks: VolumeRequester, wanted: Mapping[str, Collection[str]]
) -> tuple[Measured, dict[str, str]]:
    """Ask each node for its `wanted` volumes. Return the answers, and node id -> error."""
    found: Measured = {}
    errors = dict.fromkeys(wanted, f"no answer within {ANSWER_S:g} s")
    places = asyncio.Semaphore(NODES_AT_ONCE)

    async def ask_for(node_id: str, name: str) -> None:
        reply = await asks.request(node_id, VolumeRequest(request_id="", action=LIST, name=name))
        found.update({(node_id, one.name): one for one in reply.volumes})

    async def ask(node_id: str, names: Collection[str]) -> None:
        try:
            # At the same time, because each answer may take most of ANSWER_S.
            async with places, asyncio.TaskGroup() as questions:
                for name in names if len(names) <= BY_NAME_MAX else ("",):
                    questions.create_task(ask_for(node_id, name))
            del errors[node_id]
        except* ShoalError as failed:
            errors[node_id] = describe_error(failed.exceptions[0])

    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(ANSWER_S), asyncio.TaskGroup() as group:
            for node_id, names in wanted.items():
                group.create_task(ask(node_id, names))
    return found, errors


async def with_sizes(
    asks: VolumeRequester, shown: Sequence[VolumeCopyInfo]
) -> tuple[list[VolumeCopyInfo], list[str]]:
    """Return the copies with their present sizes, and a warning for each node that is silent."""
    wanted: dict[str, list[str]] = {}
    for copy in shown:
        if copy.node_state == "ready":
            wanted.setdefault(copy.node_id, []).append(copy.name)
    found, errors = await measure_volumes(asks, wanted)
    names = {copy.node_id: copy.node for copy in shown}
    warnings = [
        f"{names[id]} has not described its volumes: {why.replace(id, names[id])}"
        for id, why in errors.items()
    ]
    return [
        copy_listing.with_measured_size(one, found.get((one.node_id, one.name))) for one in shown
    ], warnings


def copies_to_measure(view: View, name: str) -> set[Key]:
    """Return the copies of the volume `name`, also those set aside, if there is more than one."""
    record, aside = view.get(VolumeRecord, name), view.find(VolumeRecord, origin=name)
    if not aside:
        if record is None or record.is_bind_mount or len(record.copies) < 2:
            return set()
        ways = {
            sharing.sharing_mode(view, service, record)
            for service in consumers.services_mounting(view, name)
        }
        if not record.key and ways <= {SharingMode.EACH}:  # each node has its own files on purpose
            return set()
    found = aside if record is None else [record, *aside]
    return {
        (copy.node_id, one.id, copy.state) for one in found for copy in records.existing_copies(one)
    }


class _Turn(NamedTuple):
    at: float  # the event loop's time of the next measurement
    pause_s: float  # between that one and the one after it


class VolumeSizeRecorder:
    """Stores size and last change of the copies among which a user may have to choose.

    `shoal why` reads only the store, and a copy's node may be down by then.
    """

    def __init__(self, store: Store, asks: VolumeRequester) -> None:
        self._store = store
        self._asks = asks
        self._turns: dict[str, dict[Key, _Turn]] = {}  # by volume

    async def run(self) -> None:
        """Run until cancelled. Raises the errors of the store."""
        with self._store.watch(kinds=frozenset({VolumeRecord})) as watcher:
            names = self._all_names()
            while True:
                await self._plan(names)
                await self._measure_due()
                await asyncio.sleep(PAUSE_S)
                try:
                    async with asyncio.timeout(FIRST_PAUSE_S if self._turns else None):
                        names = {event.object.id for event in await watcher.next()}
                except TimeoutError:
                    names = set()
                except WatchLagged:
                    names = self._all_names()

    def _all_names(self) -> set[str]:
        return {*self._turns, *(record.id for record in self._store.view().all(VolumeRecord))}

    async def _plan(self, names: set[str]) -> None:
        view, new = self._store.view(), _Turn(0.0, FIRST_PAUSE_S)
        for count, name in enumerate({original_volume_name(name) or name for name in names}, 1):
            known = self._turns.pop(name, {})
            if keys := copies_to_measure(view, name):
                self._turns[name] = {key: known.get(key, new) for key in keys}
            if not count % STEP:
                await asyncio.sleep(0)

    async def _measure_due(self) -> None:
        view, now = self._store.view(), asyncio.get_running_loop().time()
        wanted: dict[str, list[str]] = {}
        for turns in self._turns.values():
            for key, turn in turns.items():
                if turn.at <= now and nodes.is_ready(view, key[0]):
                    wanted.setdefault(key[0], []).append(key[1])
                    turns[key] = _Turn(now + turn.pause_s, min(2 * turn.pause_s, PAUSE_MAX_S))
        found, _ = await measure_volumes(self._asks, wanted)
        left = [(id, found[id, n]) for id in wanted for n in wanted[id] if (id, n) in found]
        while left:
            await self._store.update(partial(_store_some, left))


def _store_some(left: list[tuple[str, LocalVolume]], tx: Tx) -> None:
    """Take as many measurements out of `left` as the transaction has room for."""
    while left and not tx.is_full:
        node_id, found = left.pop()
        record = tx.get(VolumeRecord, found.name)
        if (
            record is not None
            and (copy := record.find_copy(node_id)) is not None
            and found.size >= 0
        ):
            measured = replace(copy, size=found.size, changed_at=found.changed_at)
            if measured != copy or copy.measured_at is None:  # an idle cluster writes nothing
                tx.put(records.with_copy(record, replace(measured, measured_at=tx.now)))
