"""Lets services return to files that a move or restore has replaced, which undoes it.

The copies get their volumes' names again by a swap, as in a restore. Nothing is deleted.
"""

import shlex
from collections.abc import AsyncGenerator, Mapping, Sequence
from functools import partial

from common.errors import Conflict
from common.ids import IdGenerator
from common.model.node import Node
from common.model.service import Service, VolumeSwap
from common.protocol.local_volumes import LIST
from manager.api.nodes import find_node
from manager.queries.nodes import hostname_or_id, is_ready
from manager.store.store import Store, View
from manager.volume_operations import change_state, move_checks, move_plan
from manager.volume_operations.change_types import Revert, placeholder_name
from manager.volume_operations.prepared_change import PreparedChange, Progress
from manager.volume_operations.volume_moves import VolumeMoves
from manager.volume_rules import records
from manager.volume_rules.nodes_with_copies import node_name_for_copy
from manager.volume_rules.retained_copies import RetainedCopies


class VolumeReverts:
    """Carries out those choices of `volume set-home` that need more than a change of the record."""

    def __init__(self, *, store: Store, moves: VolumeMoves, ids: IdGenerator) -> None:
        self._store = store
        self._moves = moves
        self._ids = ids

    async def revert(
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
        if running := self._moves.runner.reattach(command):
            return running
        view = self._store.view()
        new = find_node(view, node)
        _check_idle(view, volume, new)
        if not copies and not _may_undo(view, volume, new):
            return None
        move_plan.check_node_usable(new, is_new=False)
        # The node is asked, because its report of the last move may not be stored yet.
        there = RetainedCopies(
            hostname_or_id(new), (await self._moves.disks.request(new.id, LIST, "")).volumes
        )
        view = self._store.view()
        is_set_aside = not there.has_volume(volume) and there.intact_copies(volume)
        if not (
            copies or is_set_aside or (there.has_volume(volume) and _is_pinned(view, volume, new))
        ):
            return None
        prepared = await self._prepare(view, volume, source, new, there, copies, command)
        return self._moves.runner.start_change(prepared, background=background)

    async def _prepare(
        self,
        view: View,
        volume: str,
        source: str,
        new: Node,
        there: RetainedCopies,
        copies: Sequence[str],
        command: str,
    ) -> PreparedChange:
        old = _present_home(view, volume, source, new)
        load = move_plan.find_move_group(view, volume, old)
        others = (other.name for other in load.volumes if move_plan.is_movable(other))
        names = [
            volume,
            *(n for n in others if _has_files(view, n, old) or there.intact_copies(n)),
        ]
        chosen = _complete(there.choose_copies(names, copies), old, new)
        there.check_explicitly_chosen(chosen, copies)
        if old.id == new.id:  # the users of volumes that keep their files need not stop
            chosen = {
                name: copy
                for name, copy in chosen.items()
                if name == volume or copy != name or not _is_in_use(view, name, new)
            }
        move_plan.check_node_usable(new, is_new=True)
        for name, copy in chosen.items():
            move_plan.check_services_movable(
                view, move_plan.services_using(view, name, old), name, old
            )
            there.check_unused(name, copy)
        held = {service.id: service for service in load.services if old.id != new.id}
        for name in chosen:
            held |= {
                service.id: service
                for service in move_plan.other_affected_services(view, name, new, held)
            }
        id = self._ids.new()
        swaps = [
            VolumeSwap(
                name=name,
                new_name=copy if copy != name else placeholder_name(name, id),
                old_name=await self._moves.disks.unused_volume_name(new, f"{name}.before-undo"),
            )
            for name, copy in chosen.items()
        ]
        change = Revert(
            id=id,
            source=old.id,
            destination=new.id,
            swaps=tuple(swaps),
            is_of_one_slot=load.is_of_one_slot,
        )
        if old.id != new.id:
            move_plan.check_name_not_per_node(load.services, volume, old)
            staying = [other for other in load.volumes if not move_plan.is_movable(other)]
            notes = [*move_checks.uncopied_volume_warnings(view, staying, load.services, old, new)]
            await self._moves.check_placement(load.services, change, old, new)
        else:
            notes = []
        return PreparedChange(
            change=change,
            services=tuple(held.values()) or (change_state.placeholder_service(change),),
            source=old,
            destination=new,
            work=partial(self._look_again, new, chosen),
            command=command,
            notes=(*notes, *move_checks.constraint_warnings(load.services, old, new)),
        )

    async def _look_again(
        self, node: Node, chosen: Mapping[str, str]
    ) -> AsyncGenerator[Progress, None]:
        """Raise Conflict if a copy was removed while the services stopped."""
        for name, copy in chosen.items():
            if await self._moves.disks.inspect_volume(node.id, copy) is None:
                raise Conflict(f"volume {copy} was removed from {hostname_or_id(node)}")
            files = "its files" if copy == name else f"the files of {copy}"
            yield Progress(step=f"volume {name} gets {files} on {hostname_or_id(node)}")


def _check_idle(view: View, volume: str, new: Node) -> None:
    """Raise Conflict if a change holds the volume's tasks, or is about to rename it on `new`."""
    for service in view.find(Service, moved_volume=volume):
        move = service.volume_move
        if move is not None and (move.locks_volumes or move.source == new.id):
            raise Conflict(
                f"volume {volume} is being moved or restored; "
                f"{move_plan.unfinished_move_hint(view, move)}"
            )


def _may_undo(view: View, volume: str, new: Node) -> bool:
    """Whether `new` can be asked, and may have files of `volume` that were replaced."""
    has_copies = any(one.find_copy(new.id) for one in records.list_retained_copies(view, volume))
    was_home = new.id in records.get(view, volume).moved_from
    return (has_copies or was_home) and is_ready(view, new.id)


def _is_pinned(view: View, volume: str, new: Node) -> bool:
    """Whether the volume was moved or restored away from `new`, and a constraint has followed."""
    record = records.get(view, volume)
    homes = (
        move_plan.source_node(view, copy.node_id) for copy in records.copies_in_use(view, record)
    )
    return new.id in record.moved_from and any(
        move_plan.is_pinned_to(service.spec, home)
        for home in homes
        if home.id != new.id
        for service in move_plan.services_using(view, volume, home)
    )


def _present_home(view: View, volume: str, source: str, new: Node) -> Node:
    """Return the node whose files are given up. It may be down or removed."""
    used = records.copies_in_use(view, records.get(view, volume))
    named = [c for c in used if source.lower() in ("", c.node_id, c.hostname.lower())]
    if len(named) > 1 or (source and not named):
        ways = (
            " or ".join(f"--from {node_name_for_copy(view, copy)}" for copy in used) or "no --from"
        )
        raise Conflict(f"it is not clear which home of volume {volume} is meant; give {ways}")
    return move_plan.source_node(view, named[0].node_id) if named else new


def _has_files(view: View, volume: str, node: Node) -> bool:
    return any(
        copy.node_id == node.id for copy in records.existing_copies(records.get(view, volume))
    )


def _is_in_use(view: View, volume: str, node: Node) -> bool:
    """Whether services have the files of `volume` on `node`, and no choice about them is due."""
    record = records.get(view, volume)
    used = records.copies_in_use(view, record)
    return not record.is_outdated and any(c.node_id == node.id and not c.is_lost for c in used)


def _complete(chosen: Mapping[str, str | None], old: Node, new: Node) -> dict[str, str]:
    """Return `chosen`. Raises Conflict if the tasks would lack one of their volumes."""
    for name in (name for name, copy in chosen.items() if copy is None):
        raise Conflict(
            f"the services also need volume {name}, of which {hostname_or_id(new)} has no copy. "
            "To start "
            f"with an empty one, run there first: shoal volume create {name}; its present files "
            f"stay on {hostname_or_id(old)}"
        )
    return {name: copy for name, copy in chosen.items() if copy is not None}
