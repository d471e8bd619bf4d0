"""The steps that put the complete files of a move or restore in place.

Each step can be repeated, so any leader can continue from the stored state.
"""

import asyncio
import contextlib
import datetime as dt
import logging
from collections.abc import Container
from typing import Protocol

from msgspec.structs import replace

from common.errors import Conflict, ShoalError
from common.model.node import Node
from common.model.service import Service
from common.protocol.local_volumes import DISCARD, PLACE, REMOVE, REPLACE_PATH, SET_ASIDE, SWAP
from manager.local_volumes import move_plan, own_jobs, stored_changes
from manager.local_volumes.changes import PLACING, SETTING_ASIDE, Change, Move, Restore, Return
from manager.local_volumes.closing_notes import about_copies, removal
from manager.local_volumes.node_disks import NodeDisks
from manager.local_volumes.prepared import Prepared
from manager.queries.nodes import name_of
from manager.store.store import Store, Tx, View
from manager.volume_rules import records

log = logging.getLogger(__name__)

JOB_STOPS_S = 600.0  # how long the files of a stopped restore wait for the end of its job


class Stranded(Conflict):
    """The change can neither be finished nor taken back. The message has the remedy."""


class Completion(Protocol):
    """What one kind of change does once its files are complete, or if it is given up."""

    def commit(self, tx: Tx, now: dt.datetime) -> None:
        """Store that the files are complete. Raises Conflict if the change cannot be finished."""

    async def step(self, state: str) -> str | None:
        """Have the nodes do what `state` requires. Return the next state, or None at the end."""

    async def closing_notes(self) -> list[str]:
        """Return what the user has to know after the last step."""

    def finish(self, tx: Tx, now: dt.datetime) -> None:
        """Store the end of the change."""

    async def take_back(self) -> bool:
        """Undo the step that places the files, which a node has refused. Return if that worked."""

    def give_up(self, tx: Tx) -> list[str]:
        """End what else belongs to the change. Return what it leaves behind, for the user."""

    async def clean_up(self) -> None:
        """Delete what the nodes have of a change that was given up."""


def completion_of(prepared: Prepared, store: Store, disks: NodeDisks) -> Completion:
    change: Change = prepared.change
    match change:
        case Move():
            return _OfMove(change, prepared, store, disks)
        case Restore() if change.swaps[0].path:
            return _OfPath(change, prepared, store, disks)
        case Restore():
            return _OfRestore(change, prepared, store, disks)
        case Return():
            return _OfSwap(change, prepared, store, disks)


class _OfMove:
    def __init__(self, move: Move, prepared: Prepared, store: Store, disks: NodeDisks) -> None:
        self._move = move
        self._prepared = prepared
        self._store = store
        self._disks = disks

    def commit(self, tx: Tx, now: dt.datetime) -> None:
        stored_changes.commit_move(tx, self._prepared.services, self._move, now)

    async def step(self, state: str) -> str | None:
        move, view, old = self._move, self._store.view(), name_of(self._prepared.source)
        if view.get(Node, move.destination) is None:
            if state == PLACING and await self.take_back():
                raise Conflict(f"node {move.destination} was removed")
            raise Stranded(
                f"node {move.destination} was removed before the move was complete. The files are "
                f"still on {old}; to use them: shoal volume set-home {move.names[0]} {old}"
            )
        if state == PLACING:
            for id, volume in move.copies().items():
                await self._disks.ask(move.destination, PLACE, volume.name, move_id=id)
            return SETTING_ASIDE
        for volume in move.volumes if view.get(Node, move.source) is not None else ():
            # The user may have removed the old copy in the meantime.
            if await self._disks.look(move.source, volume.name) is not None:
                await self._disks.ask(move.source, SET_ASIDE, volume.name, new_name=volume.old_name)
        return None

    async def closing_notes(self) -> list[str]:
        copies = {volume.name: volume.old_name for volume in self._move.volumes}
        return about_copies(self._store.view(), self._prepared.source, self._move.names[0], copies)

    def finish(self, tx: Tx, now: dt.datetime) -> None:
        stored_changes.proceed(tx, self._move.id, None)

    async def take_back(self) -> bool:
        # Services are bound to the new node already, and of several volumes, some may be placed.
        return not self._prepared.users and len(self._move.volumes) == 1

    def give_up(self, tx: Tx) -> list[str]:
        return []

    async def clean_up(self) -> None:
        for id, volume in self._move.copies().items():
            for node_id in (self._move.source, self._move.destination):
                # If the request fails, `AbandonedCopies` repeats it when the node connects.
                with contextlib.suppress(ShoalError):
                    await self._disks.ask(node_id, DISCARD, volume.name, move_id=id)


class _OfSwap:
    def __init__(
        self, swap: Restore | Return, prepared: Prepared, store: Store, disks: NodeDisks
    ) -> None:
        self._swap = swap
        self._prepared = prepared
        self._store = store
        self._disks = disks

    def commit(self, tx: Tx, now: dt.datetime) -> None:
        stored_changes.check_held(tx, self._prepared.services, self._swap)
        stored_changes.proceed(tx, self._swap.id, replace(self._swap, state=PLACING))

    async def step(self, state: str) -> str | None:
        node = self._swap.destination
        if self._store.view().get(Node, node) is None:
            raise Conflict(f"node {node} was removed")
        for one in self._swap.swaps:
            await self._disks.ask(
                node, SWAP, one.name, new_name=one.new_name, old_name=one.old_name
            )
        return None

    async def closing_notes(self) -> list[str]:
        view, names = self._store.view(), self._swap.names
        old, new = self._prepared.source, self._prepared.destination
        swaps = self._swap.swaps
        kept = {s.name: s.old_name for s in swaps if await self._disks.look(new.id, s.old_name)}
        if old.id == new.id:
            return about_copies(view, new, names[0], kept, _untouched(view, new, names[0], kept))
        notes = [f"{name_of(new)} is the home of {', '.join(names)} now"]
        if kept:
            notes += [
                f"the files that {name_of(new)} had under these names are set aside; when you do "
                f"not need them any more: {removal(view, new, kept.values())}"
            ]
        return [*notes, *about_copies(view, old, names[0], {name: name for name in names})]

    def finish(self, tx: Tx, now: dt.datetime) -> None:
        move_plan.rebind(tx, stored_changes.held_by(tx, self._swap.id), self._swap, now)
        stored_changes.proceed(tx, self._swap.id, None)

    async def take_back(self) -> bool:
        node, disks = self._swap.destination, self._disks
        if self._store.view().get(Node, node) is None:
            return True
        try:
            for one in self._swap.renamed:
                if await disks.look(node, one.old_name) is not None:
                    await disks.ask(
                        node, SWAP, one.name, new_name=one.old_name, old_name=one.new_name
                    )
                elif self._swap.source != node and await disks.look(node, one.new_name) is None:
                    await disks.ask(node, SET_ASIDE, one.name, new_name=one.new_name)
        except ShoalError as error:
            log.warning("cannot take back the %s: %s", self._prepared.title, error)
            return False
        return True

    def give_up(self, tx: Tx) -> list[str]:
        return []

    async def clean_up(self) -> None:
        return


class _OfRestore(_OfSwap):
    _stopped_job = ""  # id of the job that `give_up` has stopped before its end

    def give_up(self, tx: Tx) -> list[str]:
        node = name_of(self._prepared.destination)
        remove = removal(tx, self._prepared.destination, (s.new_name for s in self._swap.swaps))
        job = own_jobs.restore_job_of(tx, self._swap.swaps)
        if job is not None and not own_jobs.has_ended(tx, job):
            tx.put(replace(job, pending_delete=True))
            self._stopped_job = job.id
            return [f"The incomplete files are being removed; if {node} still has them: {remove}"]
        if job is not None:  # it stays for its log
            remove = f"shoal service rm {job.spec.name}; {remove}"
        return [f"Incomplete files may be left on {node}; to remove them: {remove}"]

    async def clean_up(self) -> None:
        if not (job := self._stopped_job):
            return
        # The user was told how to remove the files if this fails.
        with contextlib.suppress(ShoalError, TimeoutError):
            async with asyncio.timeout(JOB_STOPS_S):
                await self._store.wait_until(lambda view: view.get(Service, job) is None, Service)
            for one in self._swap.swaps:
                if await self._disks.look(self._swap.destination, one.new_name) is not None:
                    await self._disks.ask(self._swap.destination, REMOVE, one.new_name)


class _OfPath(_OfRestore):
    """Replaces one file or directory. The volume stays the same."""

    async def step(self, state: str) -> str | None:
        node, [one] = self._swap.destination, self._swap.swaps
        if self._store.view().get(Node, node) is None:
            raise Conflict(f"node {node} was removed")
        await self._disks.ask(
            node,
            REPLACE_PATH,
            one.name,
            new_name=one.new_name,
            old_name=one.old_name,
            paths=(one.path,),
        )
        return None

    async def closing_notes(self) -> list[str]:
        node, [one] = self._prepared.destination, self._swap.swaps
        if await self._disks.look(node.id, one.old_name) is None:
            return []
        return [
            f"the replaced {one.path} stays in volume {one.old_name}; when you do not need it any "
            f"more: {removal(self._store.view(), node, [one.old_name])}"
        ]

    def finish(self, tx: Tx, now: dt.datetime) -> None:
        stored_changes.proceed(tx, self._swap.id, None)

    async def take_back(self) -> bool:
        return True  # the node has done that


def _untouched(view: View, node: Node, first: str, swapped: Container[str]) -> list[str]:
    """Return the volumes beside `first` whose copies on `node` are all from other changes."""
    return [
        other.name
        for other in move_plan.load_of(view, first, node).volumes
        if move_plan.can_go(other) and other.name not in swapped
        if any(c.node_id == node.id for c in records.existing(records.get(view, other.name)))
        if any(copy.on(node.id) for copy in records.set_aside(view, other.name))
    ]
