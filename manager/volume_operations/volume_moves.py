"""Moves local volumes to other nodes, together with the services that use them.

This module checks a move, and has the nodes copy the files. `change_runner.py` stops the services
before that, and finishes the move afterwards.
"""

import asyncio
import contextlib
import shlex
from collections.abc import AsyncGenerator, Callable, Container, Mapping, Sequence
from functools import partial

from msgspec.structs import replace

from common.asyncio_tasks import cancel_and_wait, gather_or_cancel
from common.clock import Clock
from common.compose.stack_labels import NEVER_PULL, PULL_POLICY
from common.errors import Conflict, Invalid, ShoalError, describe_error
from common.ids import IdGenerator
from common.model.cluster import Cluster
from common.model.node import Node, NodeState
from common.model.service import CompanionVolume, Service
from common.model.volume import is_bind_record_name
from common.protocol.local_volumes import FETCH, LIST, OFFER, ImagePull, LocalVolume, VolumeReply
from manager.api.nodes import find_node
from manager.dispatcher.requests.volume_requests import VolumeRequests
from manager.dry_run.planner import Planner
from manager.queries import pull_credentials
from manager.queries.nodes import hostname_or_id
from manager.store import new_fields
from manager.store.store import Store, View
from manager.verdicts.rollout_evaluator import RouteChecker
from manager.volume_operations import change_state, move_checks, move_plan
from manager.volume_operations.change_runner import VolumeChangeRunner
from manager.volume_operations.change_types import Change, Move
from manager.volume_operations.given_up_members import set_aside_given_up_members
from manager.volume_operations.node_volume_client import NodeVolumeClient
from manager.volume_operations.prepared_change import PreparedChange, Progress
from manager.volume_rules import newer_copies, records
from manager.volume_rules.consumers import is_always_on, service_stack
from manager.volume_rules.legacy_format import MOVED

# Maximum number of nodes that are asked at the same time whether they have a volume.
ASK_AT_ONCE = 32
PROGRESS_S = 1.0  # seconds between two progress reports to the client
MB = 1_000_000
ROOM = 1.05  # a copy on another file system may need this many times the space


class VolumeMoves:
    """Moves local volumes while this manager leads. Other changes share `runner` and `disks`."""

    def __init__(
        self,
        *,
        store: Store,
        asks: VolumeRequests,
        listener_of: Callable[[str], str],
        planner: Planner,
        clock: Clock,
        ids: IdGenerator,
        routes: RouteChecker | None = None,
        silent_nodes: Callable[[], Mapping[str, Container[str]]] = dict,
    ) -> None:
        """`listener_of` returns the address (HOST:PORT) at which other nodes can reach a node."""
        self._store = store
        self._listener_of = listener_of
        self._silent_nodes = silent_nodes
        self.planner = planner
        self._clock = clock
        self._ids = ids
        self.disks = NodeVolumeClient(asks)
        self.runner = VolumeChangeRunner(store, self.disks, clock, routes)

    async def run(self) -> None:
        """Run all changes of volumes, until cancelled. Errors of the store end this method."""
        await gather_or_cancel(
            [self.runner.run(), set_aside_given_up_members(self._store, self.disks)]
        )

    async def move(
        self, volume: str, destination: str, source: str = "", *, background: bool
    ) -> AsyncGenerator[Progress, None]:
        """Return the progress of a new move, or of the same one if it runs. See `prepare`."""
        if running := self.runner.reattach(_command(volume, destination, source)):
            return running
        planned = await self.prepare(volume, destination, source)

        async def reports() -> AsyncGenerator[Progress, None]:
            prepared, images = planned, _images(planned)
            try:
                for service, image in images.items():
                    node = planned.destination
                    yield Progress(step=f"getting the image of {service} on {hostname_or_id(node)}")
                    peer = planned.source.id
                    await self.disks.pull_image(node.id, image, peer, self._listener_of(peer))
                is_stale = bool(images)  # that may have taken minutes
                while (silent := self._awaited_node(prepared)) or is_stale:
                    if silent:
                        yield Progress(step=_describe_wait(prepared, silent))
                        while (still := self._awaited_node(prepared)) and still.id == silent.id:
                            await asyncio.sleep(PROGRESS_S)
                            yield Progress()
                    prepared, is_stale = await self.prepare(volume, destination, source), False
                    yield Progress()  # ends the move here if its client has given up
            except ShoalError as error:
                yield Progress(
                    error=f"{planned.insert_node_names(describe_error(error))}. Nothing was moved"
                )
                return
            async with contextlib.aclosing(self.execute(prepared, background=background)) as rest:
                async for progress in rest:
                    yield progress

        return reports()

    def _awaited_node(self, prepared: PreparedChange) -> Node | None:
        return change_state.find_awaited_node(
            self._store.view(), prepared.affected_services, prepared.change, self._silent_nodes()
        )

    def execute(
        self, prepared: PreparedChange, *, background: bool = False
    ) -> AsyncGenerator[Progress, None]:
        """See `VolumeChangeRunner.start_change`."""
        return self.runner.start_change(prepared, background=background)

    async def prepare(self, volume: str, destination: str, source: str = "") -> PreparedChange:
        """Check whether a volume can be moved, and return the prepared move.

        Without `source`, find the node with the volume.

        Raises Conflict, Invalid, NotFound or Unavailable, with the remedy.
        """
        view = self._store.view()
        new = find_node(view, destination)
        if is_bind_record_name(volume):
            raise Invalid(
                f"{volume} is a bind mount; stop its service, copy the directory yourself, and "
                f"run: {shlex.join(('shoal', 'volume', 'set-home', volume, destination))}"
            )
        move_plan.check_node_usable(new, is_new=True)
        old, found = await self._find(view, volume, new, source or _home(view, volume, new))
        load = move_plan.find_move_group(view, volume, old)
        move_plan.check_name_not_per_node(load.services, volume, old)
        going = [other.name for other in load.volumes if move_plan.is_movable(other)]
        for name in (volume, *going):  # also those that the node lacks, which may be lost
            move_checks.check_source_unambiguous(view, name, old)
        others = [await self.disks.inspect_volume(old.id, name) for name in going]
        volumes = [found, *(other for other in others if other is not None)]
        for each in volumes:
            move_checks.check_copyable(each, volume, old)
            users = move_plan.services_using(view, each.name, old)
            move_plan.check_services_movable(view, users, each.name, old)
        await self._check_room(volumes, old, new)
        moved = [
            CompanionVolume(
                name=each.name,
                old_name=await self.disks.unused_volume_name(
                    old, f"{each.name}{MOVED}{hostname_or_id(new)}"
                ),
            )
            for each in volumes
        ]
        move = Move(
            id=self._ids.new(),
            source=old.id,
            destination=new.id,
            volumes=tuple(moved),
            is_of_one_slot=load.is_of_one_slot,
        )
        change_state.check_groups(view, load.services, move)
        staying = [other for other in load.volumes if not move_plan.is_movable(other)]
        notes = [*move_checks.uncopied_volume_warnings(view, staying, load.services, old, new)]
        await self.check_placement(load.services, move, old, new)
        notes += move_checks.shared_volume_warnings(load.services, move, old, new)
        notes += move_checks.constraint_warnings(load.services, old, new)
        held = load.services or (change_state.placeholder_service(move),)
        for service in held:
            new_fields.check_fields_supported(
                replace(service, volume_move=move.to_stored()), view.all(Cluster), view.all(Node)
            )
        size = 0 if found.size < 0 else sum(max(each.size, 0) for each in volumes)
        return PreparedChange(
            change=move,
            services=held,
            source=old,
            destination=new,
            work=partial(self._copy, move, new, size),
            command=_command(volume, destination, source),
            notes=tuple(notes),
        )

    async def _find(
        self, view: View, volume: str, new: Node, source: str
    ) -> tuple[Node, LocalVolume]:
        """Return the node that has `volume`, and the node's description of the volume."""
        if source:
            nodes = [find_node(view, source)]
            move_plan.check_node_usable(nodes[0], is_new=False)
        else:
            nodes = [n for n in view.find(Node) if n.status.state is NodeState.READY]
        if source and nodes[0].id == new.id:
            raise Conflict(
                f"volume {volume} cannot be moved from {hostname_or_id(new)} to the same node"
            )
        places = asyncio.Semaphore(ASK_AT_ONCE)

        async def look(node: Node) -> LocalVolume | None:
            async with places:
                return await self.disks.inspect_volume(node.id, volume)

        answers = await asyncio.gather(*map(look, nodes), return_exceptions=True)
        found = [(n, a) for n, a in zip(nodes, answers, strict=True) if isinstance(a, LocalVolume)]
        if len(found) == 1 and found[0][0].id != new.id:
            return found[0]
        failed = [
            f"{hostname_or_id(node)}: {describe_error(answer)}"
            for node, answer in zip(nodes, answers, strict=True)
            if isinstance(answer, BaseException)
        ]
        raise move_checks.volume_lookup_error(view, volume, [node for node, _ in found], failed)

    async def _check_room(self, volumes: list[LocalVolume], old: Node, new: Node) -> None:
        free = size = 0
        for volume in volumes:
            reply = await self.disks.request(new.id, LIST, volume.name)
            view = self._store.view()
            newer = newer_copies.on_node(view, new.id).get(volume.name)
            if reply.volumes and newer is not None:
                forget = newer_copies.forget_command(view, newer, volume.name)
                raise Conflict(
                    f"{newer_copies.describe(volume.name, newer)}, and these files are in the way. "
                    f"First, {newer_copies.rescue_remedy(view, newer)}; then give them up: "
                    f"{forget!s}"
                )
            if reply.volumes:
                raise Conflict(
                    f"node {hostname_or_id(new)} has a volume {volume.name} already; if it is "
                    "not needed, "
                    f"remove it: shoal volume rm --node {hostname_or_id(new)} {volume.name}"
                )
            free = reply.free_bytes
            if volume.size < 0:
                size += await self.disks.measure_volume(old.id, volume.name)
            size += max(volume.size, volume.allocated)
        if size * ROOM > free:
            names = " with ".join(volume.name for volume in volumes)
            raise Conflict(
                f"volume {names} has {size / MB:.0f} MB, and {hostname_or_id(new)} has only "
                f"{free / MB:.0f} MB free; free some space there, or choose another node"
            )

    async def check_placement(
        self,
        services: Sequence[Service],
        change: Change,
        old: Node,
        new: Node,
        emptied: dict[str, bool] | None = None,
    ) -> None:
        """Raise Conflict if the scheduler would not place `services` on the new node."""
        await move_checks.check_placement(
            self.planner, services, change, old, new, self._clock.now(), emptied
        )

    async def check_placements(
        self,
        checked: Sequence[move_checks.PlannedChange],
        old: Node,
        earlier: Sequence[move_checks.PlannedChange],
    ) -> None:
        """Raise Conflict if the scheduler would not follow all these changes after `earlier`."""
        now = self._clock.now()
        await move_checks.check_placements(self.planner, checked, old, now, earlier=earlier)

    async def _copy(self, move: Move, new: Node, total: int) -> AsyncGenerator[Progress, None]:
        """Copy the files of all volumes to the new node, which then checks the copies."""
        before = 0
        for id, volume in move.volumes_by_copy_id().items():
            yield Progress(step=f"copying {volume.name} to {hostname_or_id(new)}", total=total)
            copied = 0
            async with contextlib.aclosing(self._copy_one(move, id, volume.name)) as copying:
                async for copied in copying:
                    yield Progress(copied=before + copied, total=total)
            before += copied

    async def _copy_one(self, move: Move, id: str, volume: str) -> AsyncGenerator[int, None]:
        """Copy one volume, and yield the number of bytes that are copied so far."""
        await self.disks.request(move.source, OFFER, volume, move_id=id, peer=move.destination)
        newest = VolumeReply(request_id="")

        def note(reply: VolumeReply) -> None:
            nonlocal newest
            newest = reply

        fetching = asyncio.get_running_loop().create_task(
            self.disks.request(
                move.destination,
                FETCH,
                volume,
                note,
                move_id=id,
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


def _images(prepared: PreparedChange) -> dict[str, ImagePull]:
    """Return what the new node should pull before anything stops, by the name of the service."""
    return {
        service.spec.name: ImagePull(
            name=container.image,
            auth=pull_credentials.find(service, service.spec.task_template),
            stack=service_stack(service.spec),
            may_pull=service.spec.labels.get(PULL_POLICY) != NEVER_PULL,
        )
        for service in filter(is_always_on, prepared.affected_services)
        if (container := service.spec.task_template.container_spec) is not None
    }


def _describe_wait(prepared: PreparedChange, silent: Node) -> str:
    return (
        f"waiting until node {hostname_or_id(silent)} answers or is marked down, before "
        f"stopping {prepared.affected_services_text}"
    )


def _command(volume: str, destination: str, source: str) -> str:
    flags = ("--from", source) if source else ()
    return shlex.join(("shoal", "volume", "move", *flags, volume, destination))


def _home(view: View, volume: str, new: Node) -> str:
    """Return the id of the only home of `volume`, or "". Other nodes may have older copies."""
    found = records.copies_in_use(view, records.get(view, volume))
    if len(found) != 1:
        return ""
    node_id, hostname = found[0].node_id, found[0].hostname
    node = view.get(Node, node_id)
    if node_id == new.id:
        raise Conflict(f"volume {volume} is on {hostname} already")
    if node is None or node.status.state is NodeState.DOWN:
        # Whether a backup helps depends on all volumes of its services.
        user = next((name for name in found[0].users if view.has(Service, name=name)), "")
        way = f"for the ways to go on without it, see: shoal why {user}".rstrip()
        raise Conflict(
            f"volume {volume} is on {hostname}, which {'is down' if node else 'was removed'}; {way}"
        )
    return node_id
