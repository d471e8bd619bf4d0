"""Moves local volumes to other nodes, together with the services that use them.

The leader asks the nodes to copy, check and rename the files. The state of a move is stored in its
services (`move_plan.py`). If the client or the leader is lost while files are copied, the services
start again on the old node. If this happens after the copy was checked, the cluster completes the
move.
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Sequence
from functools import partial

import msgspec
from msgspec.structs import replace

from common.asyncio_tasks import cancel_and_wait
from common.backoff import Backoff
from common.clock import Clock
from common.errors import Conflict, NotFound, ShoalError, Unavailable, describe
from common.ids import Ids
from common.model.base import Model
from common.model.cluster import Cluster
from common.model.extension_labels import STACK
from common.model.node import Node, NodeState, VolumeInventory
from common.model.service import MovedVolume, Service, VolumeMove
from common.model.task import Task
from common.model.volume import ClusterVolume, VolumeHome
from common.protocol.local_volumes import (
    DISCARD,
    FETCH,
    LIST,
    OFFER,
    PLACE,
    SET_ASIDE,
    SWAP,
    LocalVolume,
    VolumeReply,
    VolumeRequest,
)
from manager.api.nodes import find_node
from manager.dispatcher.volume_requests import VolumeRequests
from manager.dry_run.planner import Planner
from manager.local_volumes import move_plan
from manager.local_volumes.move_plan import COPYING, PLACING, SETTING_ASIDE
from manager.specs import homes
from manager.specs.homes import name_of
from manager.specs.local_volumes import NamedVolume, slot_with, volume_mounts
from manager.specs.node_release import LOCAL_VOLUMES, check_managers, check_release
from manager.store import new_fields
from manager.store.store import Store, Tx, View, WatchLagged

log = logging.getLogger(__name__)

# Maximum number of nodes that are asked at the same time whether they have a volume.
ASK_AT_ONCE = 32
PROGRESS_S = 1.0  # seconds between two progress reports to the client
RETRY_MIN_S, RETRY_MAX_S = 0.5, 30.0
NAMES_MAX = 20  # number of names that are tried for an old copy: NAME, NAME-2, NAME-3 …
MB = 1_000_000
ROOM = 1.05  # a copy on another file system may need this many times the space


class Prepared(msgspec.Struct, frozen=True):
    """A move of a volume that was checked, and can start."""

    move: VolumeMove
    size: int  # size of the volume's files in bytes; -1: unknown
    # The services that use the volume. If there is none, a hidden service that stores the move.
    services: tuple[Service, ...]
    source: Node
    destination: Node
    notes: tuple[str, ...]

    @property
    def users(self) -> list[Service]:
        """Return the services that use the volume."""
        return [service for service in self.services if service.id != self.move.id]


class Progress(Model, frozen=True, kw_only=True):
    """A progress report to the client: a new step, or the number of copied bytes.

    The last report has `is_done` or `error`.
    """

    step: str = ""
    copied: int = 0  # number of copied bytes
    total: int = 0  # number of bytes to copy
    error: str = ""
    is_done: bool = False


Work = Callable[[Prepared], AsyncGenerator[Progress, None]]


class VolumeMoves:
    """Moves local volumes while this manager leads.

    `run` also completes moves that an earlier leader began.
    """

    def __init__(
        self,
        *,
        store: Store,
        asks: VolumeRequests,
        listener_of: Callable[[str], str],
        planner: Planner,
        clock: Clock,
        ids: Ids,
    ) -> None:
        """`listener_of` returns the address (HOST:PORT) at which other nodes can reach a node."""
        self._store = store
        self._asks = asks
        self._listener_of = listener_of
        self._planner = planner
        self._clock = clock
        self._ids = ids
        # Id of a move that `carry_out` handles now, because its client is connected -> why the
        # move was undone after the copy, or ""
        self._carried_out: dict[str, str] = {}
        self._finishing: set[str] = set()
        self._group: asyncio.TaskGroup | None = None

    # Checks before anything is changed

    async def prepare(self, volume: str, destination: str, source: str = "") -> Prepared:
        """Check whether a volume can be moved, and return the prepared move.

        Without `source`, find the node with the volume.

        Raises Conflict, Invalid, NotFound or Unavailable, with the remedy.
        """
        view = self._store.view()
        new = find_node(view, destination)
        move_plan.check_node(new, is_new=True)
        check_release(new, LOCAL_VOLUMES)
        check_managers(view, LOCAL_VOLUMES, "moves of volumes")
        old, found = await self._find(view, volume, new, source or _home(view, volume, new))
        load = move_plan.load_of(view, volume, old)
        move_plan.check_name(load.services, volume, old)
        others = [await self._look(old, v.name) for v in load.volumes if move_plan.can_go(v)]
        volumes = [found, *(other for other in others if other is not None)]
        for each in volumes:
            _check_volume(each, volume, old)
            users = move_plan.services_of(view, each.name, old)
            move_plan.check_services(view, users, each.name, old)
        await self._check_room(volumes, new)
        moved = [
            MovedVolume(
                name=each.name,
                old_name=await self.free_name(f"{each.name}{homes.MOVED}{name_of(new)}", old),
            )
            for each in volumes
        ]
        move = VolumeMove(
            id=self._ids.new(),
            volume=volume,
            source=old.id,
            destination=new.id,
            old_name=moved[0].old_name,
            state=COPYING,
            more=tuple(moved[1:]),
            is_of_one_slot=load.is_of_one_slot,
        )
        staying = [other for other in load.volumes if not move_plan.can_go(other)]
        notes = [*_staying_notes(staying, load.services, old, new)]
        await self.check_place(load.services, move, old, new)
        notes += stack_notes(load.services, old, new)
        held = load.services or (move_plan.state_holder(move),)
        for service in held:
            new_fields.check_used(
                replace(service, volume_move=move), view.all(Cluster), view.all(Node)
            )
        size = -1 if found.size < 0 else sum(max(each.size, 0) for each in volumes)
        return Prepared(move, size, held, old, new, tuple(notes))

    async def _find(
        self, view: View, volume: str, new: Node, source: str
    ) -> tuple[Node, LocalVolume]:
        """Return the node that has `volume`, and the node's description of the volume."""
        if source:
            nodes = [find_node(view, source)]
            move_plan.check_node(nodes[0], is_new=False)
            check_release(nodes[0], LOCAL_VOLUMES)
        else:
            nodes = [n for n in view.find(Node) if n.status.state is NodeState.READY]
        if source and nodes[0].id == new.id:
            raise Conflict(f"volume {volume} cannot be moved from {name_of(new)} to the same node")
        places = asyncio.Semaphore(ASK_AT_ONCE)

        async def look(node: Node) -> LocalVolume | None:
            async with places:
                check_release(node, LOCAL_VOLUMES)
                return await self._look(node, volume)

        answers = await asyncio.gather(*map(look, nodes), return_exceptions=True)
        found = [(n, a) for n, a in zip(nodes, answers, strict=True) if isinstance(a, LocalVolume)]
        if len(found) == 1 and found[0][0].id != new.id:
            return found[0]
        failed = [
            f"{name_of(node)}: {describe(answer)}"
            for node, answer in zip(nodes, answers, strict=True)
            if isinstance(answer, BaseException)
        ]
        raise _search_error(view, volume, [node for node, _ in found], failed)

    async def _look(self, node: Node, volume: str) -> LocalVolume | None:
        reply = await self._ask(node.id, LIST, volume)
        return reply.volumes[0] if reply.volumes else None

    async def _check_room(self, volumes: list[LocalVolume], new: Node) -> None:
        free = 0
        for volume in volumes:
            reply = await self._ask(new.id, LIST, volume.name)
            if reply.volumes:
                raise Conflict(
                    f"node {name_of(new)} has a volume {volume.name} already; if it is not needed, "
                    f"remove it there: shoal volume rm {volume.name}"
                )
            free = reply.free_bytes
        if (size := sum(volume.size for volume in volumes)) * ROOM > free:
            names = " with ".join(volume.name for volume in volumes)
            raise Conflict(
                f"volume {names} has {size / MB:.0f} MB, and {name_of(new)} has only "
                f"{free / MB:.0f} MB free; free some space there, or choose another node"
            )

    async def check_place(
        self, services: Sequence[Service], move: VolumeMove, old: Node, new: Node
    ) -> None:
        """Raise Conflict if the scheduler would not place `services` on the new node."""
        for service in services:
            move_plan.check_constraints(service, old, new)

        def change(tx: Tx) -> None:
            if (node := tx.get(Node, new.id)) is not None and node.volumes is not None:
                tx.put(replace(node, volumes=VolumeInventory(plain=move.volumes)))
            calm = [replace(service, update_status=None) for service in services]
            for service in calm:
                move_plan.stop(tx, service, move)
            move_plan.rebind(tx, calm, move, self._clock.now())

        names = {service.spec.name for service in services}
        # If the simulation takes too long, skip this check
        with contextlib.suppress(Unavailable):
            for step in (await self._planner.plan(change)).steps if services else ():
                if step.service not in names:
                    continue
                if step.action == "wait" and step.reason.startswith("no suitable node"):
                    reason = step.reason.rpartition(f"; {name_of(new)} has its")[0] or step.reason
                    raise Conflict(f"service {step.service} cannot run on {name_of(new)}: {reason}")
                if step.leaves_volumes and step.to_node != name_of(new):
                    raise Conflict(
                        f"service {step.service} cannot run on {name_of(new)}: the node lacks "
                        "something that its tasks need, such as resources or a port"
                    )

    async def free_name(self, wanted: str, node: Node) -> str:
        """Return a name that no volume of `node` has: `wanted`, shortened or numbered if needed.

        Raises Conflict if the first NAMES_MAX names are in use, and Unavailable if the node is not
        connected.
        """
        base = wanted[:240]
        for number in range(1, NAMES_MAX + 1):
            name = base if number == 1 else f"{base}-{number}"
            if await self._look(node, name) is None:
                return name
        raise Conflict(
            f"node {name_of(node)} keeps {NAMES_MAX} volumes {base}-…; remove some of them there: "
            f"shoal volume rm {base}"
        )

    # Steps of a move

    async def carry_out(
        self, prepared: Prepared, work: Work | None = None
    ) -> AsyncGenerator[Progress, None]:
        """Move the volume, and yield progress reports.

        The last report has the error, if there was one.

        If an error occurs or the caller closes the iterator before the copy is complete, the
        services start again on the old node. After the copy is complete, the cluster finishes the
        move even without the caller.

        `work` runs while the services are stopped. By default, it copies the files to the new node.
        """
        move = prepared.move
        self._carried_out[move.id] = ""
        try:
            if prepared.users:
                yield Progress(step=f"stopping {_names(prepared)}")
            hold = partial(move_plan.hold, services=prepared.services, move=move)
            await self._store.update(hold)
            await self.wait_until(partial(self._has_stopped, prepared))
            async with contextlib.aclosing((work or self._copy)(prepared)) as working:
                async for progress in working:
                    yield progress
            now = self._clock.now()
            commit = move_plan.commit_restore if move.swaps else move_plan.commit
            await self._store.update(lambda tx: commit(tx, prepared.services, move, now))
            if prepared.users:
                yield Progress(step=f"starting {_names(prepared)} on {_new(prepared)}")
            await self.wait_until(lambda view: not _is_left_to_do(view, prepared))
            left = _stored(self._store.view(), prepared)
            if undone := self._carried_out[move.id]:
                raise Conflict(undone)
            if left is not None and left.state != SETTING_ASIDE:
                raise Conflict(left.error)
            for note in (*prepared.notes, *_note_about_old_copy(self._store.view(), prepared)):
                yield Progress(step=note)
            yield Progress(is_done=True)
        except ShoalError as error:
            yield Progress(error=_after_failure(self._store.view(), prepared, describe(error)))
        finally:
            del self._carried_out[move.id]
            self._begin(move)

    async def _copy(self, prepared: Prepared) -> AsyncGenerator[Progress, None]:
        """Copy the files of all volumes to the new node, which then checks the copies."""
        total, before = max(prepared.size, 0), 0
        for move in _each_volume(prepared.move):
            yield Progress(step=f"copying {move.volume} to {_new(prepared)}", total=total)
            copied = 0
            async with contextlib.aclosing(self._copy_one(move)) as copying:
                async for copied in copying:
                    yield Progress(copied=before + copied, total=total)
            before += copied

    async def _copy_one(self, move: VolumeMove) -> AsyncGenerator[int, None]:
        """Copy one volume, and yield the number of bytes that are copied so far."""
        await self._ask(move.source, OFFER, move.volume, move_id=move.id, peer=move.destination)
        newest = VolumeReply(request_id="")

        def note(reply: VolumeReply) -> None:
            nonlocal newest
            newest = reply

        fetching = asyncio.get_running_loop().create_task(
            self._ask(
                move.destination,
                FETCH,
                move.volume,
                note,
                move_id=move.id,
                peer=move.source,
                address=self._listener_of(move.source),
            ),
            name="fetch volume",
        )
        try:
            while not (await asyncio.wait((fetching,), timeout=PROGRESS_S))[0]:
                # Each byte is counted twice: when it is written, and when it is checked.
                yield newest.copied_bytes // 2
            await fetching
        finally:
            await cancel_and_wait(fetching)

    def _has_stopped(self, prepared: Prepared, view: View) -> bool:
        """Whether all tasks of the services that use the volume have stopped.

        Raises Conflict if the services no longer wait for the move, and Unavailable if their node
        was lost.
        """
        if not move_plan.are_held(view, prepared.services, prepared.move):
            raise Conflict(
                "the services have started again, because the leader or the services have changed"
            )
        # A restore does not need the old files, so their node may be down.
        needed = prepared.destination if prepared.move.swaps else prepared.source
        node = view.get(Node, needed.id)
        if node is None or node.status.state is NodeState.DOWN:
            raise Unavailable(f"node {name_of(needed)} was lost")
        return move_plan.are_stopped(view, prepared.services, prepared.move)

    async def wait_until(self, is_so: Callable[[View], bool]) -> None:
        """Wait until `is_so` returns true.

        `is_so` is called at once, and again after changes of nodes, services or tasks.
        """
        with self._store.watch(kinds=frozenset({Node, Service, Task})) as watcher:
            while not is_so(self._store.view()):
                await watcher.wait()

    async def _ask(
        self,
        node_id: str,
        action: str,
        volume: str,
        progress: Callable[[VolumeReply], object] = lambda _: None,
        **more: str,
    ) -> VolumeReply:
        request = VolumeRequest(request_id="", action=action, name=volume, **more)
        return await self._asks.ask(node_id, request, progress)

    # Completion of moves, including those of earlier leaders

    async def run(self) -> None:
        """Complete the moves whose files are copied, until cancelled.

        A move is given up if copying failed, or if the client or the leader was lost before the
        copy was complete. Errors of the store end this method.
        """
        try:
            async with asyncio.TaskGroup() as self._group:
                await self._watch()
        finally:
            self._group = None

    async def _watch(self) -> None:
        with self._store.watch(kinds=frozenset({Service})) as watcher:
            found: Iterable[object] = self._store.view().find(Service)
            while True:
                for service in found:
                    if isinstance(service, Service) and service.volume_move is not None:
                        self._begin(service.volume_move)
                try:
                    found = [event.object for event in await watcher.next()]
                except WatchLagged:
                    found = self._store.view().find(Service)

    def _begin(self, move: VolumeMove) -> None:
        if self._group is not None and move.id not in self._finishing:
            self._finishing.add(move.id)
            self._group.create_task(self._finish(move.id), name="finish volume move")

    async def _finish(self, move_id: str) -> None:
        """Complete a move if its files are copied. Otherwise, give it up if no client waits."""
        backoff, move = Backoff(RETRY_MIN_S, RETRY_MAX_S), None
        try:
            while held := move_plan.held_by(self._store.view(), move_id):
                move = held[0].volume_move
                if move is None or (move.state == COPYING and move_id in self._carried_out):
                    return
                if move.state == COPYING:
                    reason = (
                        move.error or "copying failed, or the client or the last leader was lost"
                    )
                    log.warning("giving up the move of volume %s: %s", move.volume, reason)
                    await self._store.update(partial(move_plan.give_up, move_id=move_id))
                    continue  # to complete the move if it was committed in the meantime
                try:
                    step = await self._step(move)
                except ShoalError as error:
                    log.warning("cannot complete the move of volume %s: %s", move.volume, error)
                    step = replace(move, error=describe(error))
                    if isinstance(error, Conflict) and await self._undo(move, held):
                        step = replace(step, state=COPYING)  # in which a move can be given up
                        if move_id in self._carried_out:
                            self._carried_out[move_id] = step.error
                if step is None and move.swaps:
                    now = self._clock.now()
                    await self._store.update(partial(move_plan.finish_restore, move=move, now=now))
                elif step != move:
                    await self._store.update(partial(move_plan.proceed, move_id=move_id, step=step))
                if step is not None and step.error:
                    await asyncio.sleep(backoff.next_s())
            # In these states, the copy is not in place: the move was given up, or the services or
            # the new node were removed.
            if move is not None and move.state in (COPYING, PLACING) and not move.swaps:
                await self._discard(move)
        finally:
            self._finishing.discard(move_id)

    async def _undo(self, move: VolumeMove, held: list[Service]) -> bool:
        """Take back a move that a node has refused to complete. Return whether that worked."""
        if move.state != PLACING:
            return False
        if not move.swaps:
            return held[0].id == move.id  # only if no service needs the volume on the new node
        if self._store.view().get(Node, move.destination) is None:
            return True
        try:
            for swap in move.swaps:
                node = move_plan.source_of(self._store.view(), move.destination)
                if await self._look(node, swap.old_name) is not None:
                    await self._ask(
                        node.id, SWAP, swap.name, new_name=swap.old_name, old_name=swap.new_name
                    )
        except ShoalError as error:
            log.warning("cannot undo the restore of volume %s: %s", move.volume, error)
            return False
        return True

    async def _step(self, move: VolumeMove) -> VolumeMove | None:
        """Ask the nodes to do what the state of `move` requires.

        Return the move with its next state, or None if nothing is left to do.
        """
        view = self._store.view()
        if view.get(Node, move.destination) is None:
            if move.swaps or (move.state == PLACING and view.get(Service, move.id) is not None):
                # No service is bound to that node yet, so the move can be given up.
                raise Conflict(f"node {move.destination} was removed")
            log.error(
                "node %s was removed before the move of volume %s was complete; the volume is "
                "still on node %s, see: shoal why",
                *(move.destination, move.volume, move.source),
            )
            return None
        for swap in move.swaps:
            await self._ask(
                move.destination, SWAP, swap.name, new_name=swap.new_name, old_name=swap.old_name
            )
        if move.swaps:
            return None
        if move.state == PLACING:
            for one in _each_volume(move):
                await self._ask(move.destination, PLACE, one.volume, move_id=one.id)
            return replace(move, state=SETTING_ASIDE, error="")
        source = self._store.view().get(Node, move.source)
        for one in _each_volume(move):
            # The user may have removed the old copy in the meantime.
            if source is not None and await self._look(source, one.volume) is not None:
                await self._ask(move.source, SET_ASIDE, one.volume, new_name=one.old_name)
        return None

    async def _discard(self, move: VolumeMove) -> None:
        for one in _each_volume(move):
            for node_id in (move.source, move.destination):
                # If the request fails, `AbandonedCopies` repeats it when the node connects.
                with contextlib.suppress(ShoalError):
                    await self._ask(node_id, DISCARD, one.volume, move_id=one.id)


def _each_volume(move: VolumeMove) -> Iterator[VolumeMove]:
    """Yield a move for each volume of `move`. Nodes tell the copies apart by the ids."""
    yield move
    for number, other in enumerate(move.more, 2):
        yield replace(move, id=f"{move.id}{number}", volume=other.name, old_name=other.old_name)


def _home(view: View, volume: str, new: Node) -> str:
    """Return the id of the only home of `volume`, or "". Other nodes may have older copies."""
    found = view.find(VolumeHome, volume=volume)
    places = {home.node_id: home.hostname for home in found if not homes.is_void(view, home)}
    if len(places) != 1:
        return ""
    [(node_id, hostname)] = places.items()
    node = view.get(Node, node_id)
    if node_id == new.id:
        raise Conflict(f"volume {volume} is on {hostname} already")
    if node is None or node.status.state is NodeState.DOWN:
        raise Conflict(
            f"volume {volume} is on {hostname}, which {'is down' if node else 'was removed'}; to "
            f"go on without it: shoal volume restore {found[0].service} --to {name_of(new)}"
        )
    return node_id


def _check_volume(volume: LocalVolume, asked: str, node: Node) -> None:
    """Raise Conflict if `volume` cannot be copied. It may be one that has to move with `asked`."""
    name = volume.name if volume.name == asked else f"{volume.name}, which has to go with {asked},"
    if volume.obstacle:
        raise Conflict(f"volume {name} cannot be moved: {volume.obstacle}; copy it by hand")
    if volume.containers:
        raise Conflict(
            f"container {volume.containers[0]} on {name_of(node)} has volume {volume.name} too, "
            "and does not move with it; remove the container first"
        )


def _staying_notes(
    volumes: Iterable[NamedVolume], services: Sequence[Service], old: Node, new: Node
) -> Iterator[str]:
    """Yield a note for each volume that is not copied. Raises Conflict if `new` would lack it."""
    with_options = {
        mount.source
        for service in services
        for mount in volume_mounts(service.spec.task_template)
        if mount.volume_options is not None and mount.volume_options.driver_config is not None
    }
    for volume in volumes:
        if volume.is_plain:
            yield f"volume {volume.name} is named after {name_of(old)}, and stays there"
        elif volume.name in with_options or (new.volumes and volume.name in new.volumes.mounted):
            yield f"volume {volume.name} is not copied: {name_of(new)} mounts it by its options"
        else:
            raise Conflict(
                f"the services also need volume {volume.name}, which has options or a driver; "
                f"create it on {name_of(new)} first, as it is on {name_of(old)}"
            )


def _stored(view: View, prepared: Prepared) -> VolumeMove | None:
    """Return the move with its current state, or None if it has ended."""
    service = view.get(Service, prepared.services[0].id)
    move = service.volume_move if service is not None else None
    return move if move is not None and move.id == prepared.move.id else None


def _committed(view: View, prepared: Prepared) -> VolumeMove | None:
    """Return the stored move if its files are copied and checked, but the move is not complete.

    Otherwise, return None.
    """
    move = _stored(view, prepared)
    return move if move is not None and move.state != COPYING else None


def _is_left_to_do(view: View, prepared: Prepared) -> bool:
    """Whether the client still has to wait for the end of a move.

    The services have to start on the new node, and the old node has to rename its copy. The client
    does not wait for an old node that does not answer. If no service uses the volume, it does not
    wait for such a new node either.
    """
    move = _committed(view, prepared)
    starts = move is not None and move.state == PLACING and bool(prepared.users)
    return move is not None and (starts or not move.error)


def _new(prepared: Prepared) -> str:
    return name_of(prepared.destination)


def _names(prepared: Prepared) -> str:
    """Return what stops for the move, such as "service db" or "replica db.2"."""
    names, move = [service.spec.name for service in prepared.users], prepared.move
    if move.is_of_one_slot:
        slots = ((user, slot_with(user, name)) for user in prepared.users for name in move.volumes)
        names = list(dict.fromkeys(f"{user.spec.name}.{slot}" for user, slot in slots if slot))
    kind = "replica" if move.is_of_one_slot else "service"
    return f"{kind}{'s' if len(names) > 1 else ''} {', '.join(names)}"


def _search_error(view: View, volume: str, found: list[Node], failed: list[str]) -> ShoalError:
    """Return the error for a volume that cannot be moved.

    No node has it, several nodes have it, or only the destination of the move has it. `found`: the
    nodes that have it. `failed`: the nodes on which the search failed, with the errors.
    """
    names = " and ".join(map(name_of, found))
    if len(found) == 1:
        return Conflict(f"volume {volume} is on {names} already")
    if len(found) > 1:
        return Conflict(f"volume {volume} is on {names}; choose one with --from NODE")
    if view.find(ClusterVolume, name=volume.lower()):
        return Conflict(
            f"{volume} is a cluster volume: its plugin attaches it to each node that needs it"
        )
    unknown = f"; these nodes could not be searched: {'; '.join(failed)}" if failed else ""
    return NotFound(f"no ready node has a local volume {volume}{unknown}")


def stack_notes(services: Iterable[Service], old: Node, new: Node) -> Iterator[str]:
    """Yield a note for each service whose compose file has a constraint that names `old`."""
    for service in services:
        stack = service.spec.labels.get(STACK, "")
        if stack and old.id != new.id and move_plan.pins(service.spec, old):
            yield (
                f"the compose file of stack {stack} still keeps {service.spec.name} on "
                f"{name_of(old)}; remove that constraint, or name {name_of(new)} in it"
            )


def _note_about_old_copy(view: View, prepared: Prepared) -> Iterator[str]:
    move, old = prepared.move, name_of(prepared.source)
    if move.swaps:
        if move.old_name:
            yield (
                f"the files from before stay on {_new(prepared)} in {move.old_name}; when you do "
                f"not need them any more, run there: shoal volume rm {move.old_name}"
            )
        return
    names = " ".join(one.old_name for one in _each_volume(move))
    if left := _committed(view, prepared):
        yield f"{old} still has to rename its copy to {names}: {left.error}"
    else:
        yield (
            f"the old copy stays on {old} as {names}; when you do not need it any more, run "
            f"there: shoal volume rm {names}"
        )


def _after_failure(view: View, prepared: Prepared, reason: str) -> str:
    """Return `reason`, followed by what has happened to the volume and its services."""
    for node in (prepared.source, prepared.destination):
        reason = reason.replace(node.id, name_of(node))
    if _committed(view, prepared):
        return f"{reason}. The files are copied; the cluster finishes the move by itself"
    names, old = _names(prepared), name_of(prepared.source)
    is_up = prepared.source.status.state is NodeState.READY and prepared.users
    start = f". {names[0].upper()}{names[1:]} starts again on {old}" if is_up else ""
    done = "restored" if prepared.move.swaps else "moved"
    return f"{reason}{start}. Nothing was {done}; repeat the command to try again"
