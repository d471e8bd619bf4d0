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
from manager.queries.nodes import hostname_or_id, is_ready
from manager.store.store import Store, Tx, View
from manager.volume_operations import backup_restore_jobs, change_state, move_plan
from manager.volume_operations.change_types import (
    PLACING,
    SETTING_ASIDE,
    Change,
    Move,
    Restore,
    Revert,
)
from manager.volume_operations.completion_hints import retained_copy_hints, volume_rm_command
from manager.volume_operations.node_volume_client import NodeVolumeClient
from manager.volume_operations.prepared_change import PreparedChange
from manager.volume_rules import newer_copies, record_updates, records

log = logging.getLogger(__name__)

JOB_STOPS_S = 600.0  # how long the files of a stopped restore wait for the end of its job


class ChangeStuck(Conflict):
    """The change can neither be finished nor taken back. The message has the remedy."""


class Finalizer(Protocol):
    """What one kind of change does once its files are complete, or if it is given up."""

    def commit(self, tx: Tx, now: dt.datetime) -> None:
        """Store that the files are complete. Raises Conflict if the change cannot be finished."""

    async def run_step(self, state: str) -> str | None:
        """Have the nodes do what `state` requires. Return the next state, or None at the end."""

    async def final_hints(self) -> list[str]:
        """Return what the user has to know after the last step."""

    def finish(self, tx: Tx, now: dt.datetime) -> None:
        """Store the end of the change."""

    async def roll_back(self) -> bool:
        """Undo the step that places the files, which a node has refused. Return if that worked."""

    def abort(self, tx: Tx) -> list[str]:
        """End what else belongs to the change. Return what it leaves behind, for the user."""

    async def clean_up(self) -> None:
        """Delete what the nodes have of a change that was given up."""


def create_finalizer(prepared: PreparedChange, store: Store, disks: NodeVolumeClient) -> Finalizer:
    change: Change = prepared.change
    match change:
        case Move():
            return _MoveFinalizer(change, prepared, store, disks)
        case Restore() if change.swaps[0].path:
            return _PathRestoreFinalizer(change, prepared, store, disks)
        case Restore():
            return _RestoreFinalizer(change, prepared, store, disks)
        case Revert():
            return _SwapFinalizer(change, prepared, store, disks)


class _MoveFinalizer:
    def __init__(
        self, move: Move, prepared: PreparedChange, store: Store, disks: NodeVolumeClient
    ) -> None:
        self._move = move
        self._prepared = prepared
        self._store = store
        self._disks = disks

    def commit(self, tx: Tx, now: dt.datetime) -> None:
        change_state.commit_move(tx, self._prepared.services, self._move, now)

    async def run_step(self, state: str) -> str | None:
        move, view, old = self._move, self._store.view(), hostname_or_id(self._prepared.source)
        if view.get(Node, move.destination) is None:
            if state == PLACING and await self.roll_back():
                raise Conflict(f"node {move.destination} was removed")
            raise ChangeStuck(
                f"node {move.destination} was removed before the move was complete. The files are "
                f"still on {old}; to use them: shoal volume set-home {move.volume_names[0]} {old}"
            )
        if state == PLACING:
            for id, volume in move.volumes_by_copy_id().items():
                await self._disks.request(move.destination, PLACE, volume.name, move_id=id)
            return SETTING_ASIDE
        for volume in move.volumes if view.get(Node, move.source) is not None else ():
            # The user may have removed the old copy in the meantime.
            if await self._disks.inspect_volume(move.source, volume.name) is not None:
                await self._disks.request(
                    move.source, SET_ASIDE, volume.name, new_name=volume.old_name
                )
        return None

    async def final_hints(self) -> list[str]:
        copies = {volume.name: volume.old_name for volume in self._move.volumes}
        return retained_copy_hints(
            self._store.view(), self._prepared.source, self._move.volume_names[0], copies
        )

    def finish(self, tx: Tx, now: dt.datetime) -> None:
        change_state.advance_state(tx, self._move.id, None)

    async def roll_back(self) -> bool:
        # Services are bound to the new node already, and of several volumes, some may be placed.
        return not self._prepared.affected_services and len(self._move.volumes) == 1

    def abort(self, tx: Tx) -> list[str]:
        return []

    async def clean_up(self) -> None:
        for id, volume in self._move.volumes_by_copy_id().items():
            for node_id in (self._move.source, self._move.destination):
                # If the request fails, `AbandonedCopies` repeats it when the node connects.
                with contextlib.suppress(ShoalError):
                    await self._disks.request(node_id, DISCARD, volume.name, move_id=id)


class _SwapFinalizer:
    def __init__(
        self,
        swap: Restore | Revert,
        prepared: PreparedChange,
        store: Store,
        disks: NodeVolumeClient,
    ) -> None:
        self._swap = swap
        self._prepared = prepared
        self._store = store
        self._disks = disks

    def commit(self, tx: Tx, now: dt.datetime) -> None:
        change_state.check_suspended(tx, self._prepared.services, self._swap)
        change_state.advance_state(tx, self._swap.id, replace(self._swap, state=PLACING))

    async def run_step(self, state: str) -> str | None:
        node = self._swap.destination
        if self._store.view().get(Node, node) is None:
            raise Conflict(f"node {node} was removed")
        for one in self._swap.swaps:
            await self._disks.request(
                node, SWAP, one.name, new_name=one.new_name, old_name=one.old_name
            )
        return None

    async def final_hints(self) -> list[str]:
        view, names = self._store.view(), self._swap.volume_names
        old, new = self._prepared.source, self._prepared.destination
        swaps = self._swap.swaps
        kept = {
            s.name: s.old_name
            for s in swaps
            if await self._disks.inspect_volume(new.id, s.old_name)
        }
        if old.id == new.id:
            return retained_copy_hints(
                view, new, names[0], kept, _untouched(view, new, names[0], kept)
            )
        notes = [f"{hostname_or_id(new)} is the home of {', '.join(names)} now"]
        if kept:
            notes += [
                f"the files that {hostname_or_id(new)} had under these names are set aside; "
                "when you do "
                f"not need them any more: {volume_rm_command(view, new, kept.values())}"
            ]
        return [*notes, *self._old_home_hints(view)]

    def _old_home_hints(self, view: View) -> list[str]:
        names = self._swap.volume_names
        copies = {name: name for name in names}
        return retained_copy_hints(view, self._prepared.source, names[0], copies)

    def finish(self, tx: Tx, now: dt.datetime) -> None:
        move_plan.repin_services(
            tx, change_state.suspended_services(tx, self._swap.id), self._swap, now
        )
        change_state.advance_state(tx, self._swap.id, None)

    async def roll_back(self) -> bool:
        node, disks = self._swap.destination, self._disks
        if self._store.view().get(Node, node) is None:
            return True
        try:
            for one in self._swap.effective_swaps:
                if await disks.inspect_volume(node, one.old_name) is not None:
                    await disks.request(
                        node, SWAP, one.name, new_name=one.old_name, old_name=one.new_name
                    )
                elif (
                    self._swap.source != node
                    and await disks.inspect_volume(node, one.new_name) is None
                ):
                    await disks.request(node, SET_ASIDE, one.name, new_name=one.new_name)
        except ShoalError as error:
            log.warning("cannot take back the %s: %s", self._prepared.title, error)
            return False
        return True

    def abort(self, tx: Tx) -> list[str]:
        return []

    async def clean_up(self) -> None:
        return


class _RestoreFinalizer(_SwapFinalizer):
    _stopped_job = ""  # id of the job that `abort` has stopped before its end

    def commit(self, tx: Tx, now: dt.datetime) -> None:
        if self._prepared.leaves_silent_home and is_ready(tx, self._swap.source):
            home = hostname_or_id(self._prepared.source)
            raise Conflict(f"{home} is back, and its files are newer than the backup")
        super().commit(tx, now)
        for name in self._swap.volume_names:
            since = self._prepared.backup_times.get(name)
            newer_copies.note_restore(tx, name, self._swap.source, since, now)
        for name in self._prepared.given_up:
            if records.get(tx, name).copies:
                record_updates.forget(tx, name)
        record_updates.start_empty(tx, self._prepared.emptied, self._swap.source)

    def _old_home_hints(self, view: View) -> list[str]:
        hints = []
        for name in self._swap.volume_names:
            copy = records.get(view, name).find_copy(self._swap.source)
            if copy is not None and copy.newer_writes and not is_ready(view, copy.node_id):
                forget = newer_copies.forget_command(view, copy, name)
                hints.append(
                    f"{newer_copies.describe(name, copy)}; keep its disk until you have them, or "
                    f"give them up: {forget!s}"
                )
        return hints or super()._old_home_hints(view)

    def abort(self, tx: Tx) -> list[str]:
        node = hostname_or_id(self._prepared.destination)
        remove = volume_rm_command(
            tx, self._prepared.destination, (s.new_name for s in self._swap.swaps)
        )
        job = backup_restore_jobs.find_restore_job(tx, self._swap.swaps)
        if job is not None and not backup_restore_jobs.has_ended(tx, job):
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
                if (
                    await self._disks.inspect_volume(self._swap.destination, one.new_name)
                    is not None
                ):
                    await self._disks.request(self._swap.destination, REMOVE, one.new_name)


class _PathRestoreFinalizer(_RestoreFinalizer):
    """Replaces one file or directory. The volume stays the same."""

    async def run_step(self, state: str) -> str | None:
        node, [one] = self._swap.destination, self._swap.swaps
        if self._store.view().get(Node, node) is None:
            raise Conflict(f"node {node} was removed")
        await self._disks.request(
            node,
            REPLACE_PATH,
            one.name,
            new_name=one.new_name,
            old_name=one.old_name,
            paths=(one.path,),
        )
        return None

    async def final_hints(self) -> list[str]:
        node, [one] = self._prepared.destination, self._swap.swaps
        hints = []
        if self._swap.is_online:
            hints.append(
                f"nothing was stopped; restart a service that reads {one.path} only at its start"
            )
        if await self._disks.inspect_volume(node.id, one.old_name) is None:
            return hints
        return [
            *hints,
            f"the replaced {one.path} stays in volume {one.old_name}; when you do not need it any "
            f"more: {volume_rm_command(self._store.view(), node, [one.old_name])}",
        ]

    def finish(self, tx: Tx, now: dt.datetime) -> None:
        change_state.advance_state(tx, self._swap.id, None)

    async def roll_back(self) -> bool:
        return True  # the node has done that


def _untouched(view: View, node: Node, first: str, swapped: Container[str]) -> list[str]:
    """Return the volumes beside `first` whose copies on `node` are all from other changes."""
    return [
        other.name
        for other in move_plan.find_move_group(view, first, node).volumes
        if move_plan.is_movable(other) and other.name not in swapped
        if any(c.node_id == node.id for c in records.existing_copies(records.get(view, other.name)))
        if any(copy.find_copy(node.id) for copy in records.list_retained_copies(view, other.name))
    ]
