"""Lets services return to files that a move or restore has replaced, which undoes it.

The copies get their volumes' names again by a swap, as in a restore. Nothing is deleted.
"""

import shlex
from collections.abc import AsyncGenerator, Mapping, Sequence
from functools import partial

from common.errors import Conflict
from common.ids import Ids
from common.model.node import Node
from common.model.service import Service, VolumeSwap
from common.protocol.local_volumes import LIST
from manager.api.nodes import find_node
from manager.local_volumes import move_checks, move_plan, stored_changes
from manager.local_volumes.changes import Return, no_other
from manager.local_volumes.prepared import Prepared, Progress
from manager.local_volumes.volume_moves import VolumeMoves
from manager.queries.nodes import is_ready, name_of
from manager.specs.node_release import LOCAL_VOLUMES, VOLUME_HOMES, check_managers, check_release
from manager.store.store import Store, View
from manager.volume_rules import records
from manager.volume_rules.nodes import reference
from manager.volume_rules.old_copies import OldCopies


class Returns:
    """Carries out those choices of `volume set-home` that need more than a change of the record."""

    def __init__(self, *, store: Store, moves: VolumeMoves, ids: Ids) -> None:
        self._store = store
        self._moves = moves
        self._ids = ids

    async def go_back(
        self, volume: str, node: str, source: str, copies: Sequence[str], *, background: bool
    ) -> AsyncGenerator[Progress, None] | None:
        """Return the progress of a return to the files of `volume` on `node`.

        `copies` are those that the user has chosen, and `source` is the present home. Return None
        if there is nothing to undo, so that `VolumeHomes.set` has to do the work. Raises Conflict,
        Invalid, NotFound or Unavailable, with the remedy.
        """
        flags = [word for copy in sorted(copies) for word in ("--copy", copy)]
        flags += ("--from", source) if source else ()
        command = shlex.join(("shoal", "volume", "set-home", *flags, volume, node))
        if running := self._moves.runner.repeated(command):
            return running
        view = self._store.view()
        new = find_node(view, node)
        _check_idle(view, volume, new)
        if not copies and not _may_undo(view, volume, new):
            return None
        move_plan.check_node(new, is_new=False)
        check_release(new, LOCAL_VOLUMES)
        # The node is asked, because its report of the last move may not be stored yet.
        there = OldCopies(name_of(new), (await self._moves.disks.ask(new.id, LIST, "")).volumes)
        view = self._store.view()
        is_set_aside = not there.has(volume) and there.of(volume)
        if not (copies or is_set_aside or (there.has(volume) and _is_pinned(view, volume, new))):
            return None
        prepared = await self._prepare(view, volume, source, new, there, copies, command)
        return self._moves.runner.carry_out(prepared, background=background)

    async def _prepare(
        self,
        view: View,
        volume: str,
        source: str,
        new: Node,
        there: OldCopies,
        copies: Sequence[str],
        command: str,
    ) -> Prepared:
        check_managers(view, VOLUME_HOMES, "homes of volumes")
        old = _present_home(view, volume, source, new)
        load = move_plan.load_of(view, volume, old)
        others = (other.name for other in load.volumes if move_plan.can_go(other))
        names = [volume, *(n for n in others if _has_files(view, n, old) or there.of(n))]
        chosen = _complete(there.choose(names, copies), old, new)
        there.check_named(chosen, copies)
        if old.id == new.id:  # the users of volumes that keep their files need not stop
            chosen = {
                name: copy
                for name, copy in chosen.items()
                if name == volume or copy != name or not _is_in_use(view, name, new)
            }
        move_plan.check_node(new, is_new=True)
        for name, copy in chosen.items():
            move_plan.check_services(view, move_plan.services_of(view, name, old), name, old)
            there.check_unused(name, copy)
        held = {service.id: service for service in load.services if old.id != new.id}
        for name in chosen:
            held |= {service.id: service for service in move_plan.others_on(view, name, new, held)}
        id = self._ids.new()
        swaps = [
            VolumeSwap(
                name=name,
                new_name=copy if copy != name else no_other(name, id),
                old_name=await self._moves.disks.free_name(new, f"{name}.before-undo"),
            )
            for name, copy in chosen.items()
        ]
        change = Return(
            id=id,
            source=old.id,
            destination=new.id,
            swaps=tuple(swaps),
            is_of_one_slot=load.is_of_one_slot,
        )
        if old.id != new.id:
            move_plan.check_name(load.services, volume, old)
            staying = [other for other in load.volumes if not move_plan.can_go(other)]
            notes = [*move_checks.staying_notes(view, staying, load.services, old, new)]
            await self._moves.check_place(load.services, change, old, new)
        else:
            notes = []
        return Prepared(
            change=change,
            services=tuple(held.values()) or (stored_changes.state_holder(change),),
            source=old,
            destination=new,
            work=partial(self._look_again, new, chosen),
            command=command,
            notes=(*notes, *move_checks.stack_notes(load.services, old, new)),
        )

    async def _look_again(
        self, node: Node, chosen: Mapping[str, str]
    ) -> AsyncGenerator[Progress, None]:
        """Raise Conflict if a copy was removed while the services stopped."""
        for name, copy in chosen.items():
            if await self._moves.disks.look(node.id, copy) is None:
                raise Conflict(f"volume {copy} was removed from {name_of(node)}")
            files = "its files" if copy == name else f"the files of {copy}"
            yield Progress(step=f"volume {name} gets {files} on {name_of(node)}")


def _check_idle(view: View, volume: str, new: Node) -> None:
    """Raise Conflict if a change holds the volume's tasks, or is about to rename it on `new`."""
    for service in view.find(Service, moved_volume=volume):
        move = service.volume_move
        if move is not None and (move.holds_tasks or move.source == new.id):
            raise Conflict(
                f"volume {volume} is being moved or restored; {move_plan.how_to_finish(view, move)}"
            )


def _may_undo(view: View, volume: str, new: Node) -> bool:
    """Whether `new` can be asked, and may have files of `volume` that were replaced."""
    has_copies = any(one.on(new.id) for one in records.set_aside(view, volume))
    was_home = new.id in records.get(view, volume).moved_from
    return (has_copies or was_home) and is_ready(view, new.id)


def _is_pinned(view: View, volume: str, new: Node) -> bool:
    """Whether the volume was moved or restored away from `new`, and a constraint has followed."""
    record = records.get(view, volume)
    homes = (move_plan.source_of(view, copy.node_id) for copy in records.in_use(view, record))
    return new.id in record.moved_from and any(
        move_plan.pins(service.spec, home)
        for home in homes
        if home.id != new.id
        for service in move_plan.services_of(view, volume, home)
    )


def _present_home(view: View, volume: str, source: str, new: Node) -> Node:
    """Return the node whose files are given up. It may be down or removed."""
    used = records.in_use(view, records.get(view, volume))
    named = [c for c in used if source.lower() in ("", c.node_id, c.hostname.lower())]
    if len(named) > 1 or (source and not named):
        ways = " or ".join(f"--from {reference(view, copy)}" for copy in used) or "no --from"
        raise Conflict(f"it is not clear which home of volume {volume} is meant; give {ways}")
    return move_plan.source_of(view, named[0].node_id) if named else new


def _has_files(view: View, volume: str, node: Node) -> bool:
    return any(copy.node_id == node.id for copy in records.existing(records.get(view, volume)))


def _is_in_use(view: View, volume: str, node: Node) -> bool:
    """Whether services have the files of `volume` on `node`, and no choice about them is due."""
    record = records.get(view, volume)
    used = records.in_use(view, record)
    return not record.is_outdated and any(c.node_id == node.id and not c.is_lost for c in used)


def _complete(chosen: Mapping[str, str | None], old: Node, new: Node) -> dict[str, str]:
    """Return `chosen`. Raises Conflict if the tasks would lack one of their volumes."""
    for name in (name for name, copy in chosen.items() if copy is None):
        raise Conflict(
            f"the services also need volume {name}, of which {name_of(new)} has no copy. To start "
            f"with an empty one, run there first: shoal volume create {name}; its present files "
            f"stay on {name_of(old)}"
        )
    return {name: copy for name, copy in chosen.items() if copy is not None}
