"""Plans the moves of volumes after which each service of a node can run on another one."""

import asyncio
import contextlib
import shlex
from collections import Counter
from collections.abc import Container, Iterator, Sequence
from graphlib import CycleError, TopologicalSorter

import msgspec

from common.cpu_offload import run_in_thread
from common.errors import Conflict, ShoalError, describe_error
from common.model.base import Model
from common.model.extension_labels import STACK
from common.model.host_paths import PATHS_MAX
from common.model.node import Node
from common.model.service import CompanionVolume, Service
from common.model.task import Task
from common.model.volume import is_bind_record_name
from manager.dispatcher.requests.volume_requests import VolumeRequests
from manager.orchestrator import dependencies
from manager.orchestrator.reconcile_state import should_run
from manager.queries.nodes import hostname_or_id, unique_name_or_id
from manager.specs import defaults
from manager.specs.host_paths import required_host_paths
from manager.specs.local_volumes import bind_record_names
from manager.store.view import View
from manager.volume_operations import move_checks, move_plan
from manager.volume_operations.change_types import Move
from manager.volume_operations.host_path_query import query_host_paths
from manager.volume_operations.volume_moves import VolumeMoves
from manager.volume_rules import homes, records, sharing
from manager.volume_rules.sharing import SharingMode

# At most this many destinations are tried for a group, because each needs a dry run of the
# scheduler.
SIMULATED_MAX = 10


class DrainMove(Model, frozen=True, kw_only=True):
    """One move, as the API shows it. It has a destination and a command, or else an obstacle."""

    # Moving the first of these volumes also moves the others.
    volumes: tuple[str, ...]
    services: tuple[str, ...]
    to_node: str = ""
    command: str = ""
    obstacle: str = ""


class _Group(msgspec.Struct, frozen=True):
    volumes: tuple[str, ...]
    services: tuple[Service, ...]
    is_of_one_slot: bool

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(sorted(service.spec.name for service in self.services))


class DrainMovePlanner:
    """Plans the moves of one drain. Each allows for the resources that earlier moves take."""

    def __init__(
        self,
        view: View,
        moves: VolumeMoves,
        requests: VolumeRequests,
        source: Node,
        silent: Container[str],
    ) -> None:
        """`silent` has the ids of the nodes that do not answer, although they are not down."""
        self._view = view
        self._moves = moves
        self._requests = requests
        self._source = source
        self._silent = silent
        self._planned: list[move_checks.PlannedChange] = []
        self._load = Counter(task.node_id for task in view.all(Task) if should_run(task))

    async def plan(self, *, asks_nodes: bool) -> list[DrainMove]:
        """Return the moves in their order. `asks_nodes` adds the slow checks of files and disks.

        A dry run costs as much for one group as for many. So groups are tried together, and ever
        fewer of them only while that fails.
        """
        view = self._view
        groups = await run_in_thread(lambda: _dependencies_first(view, _groups(view, self._source)))
        found: list[DrainMove] = []
        count = len(groups)
        while left := groups[len(found) :]:
            if count == 1 or asks_nodes:
                found.append(await self._plan_alone(left[0], asks_nodes=asks_nodes))
                count = 1 if found[-1].obstacle else 2
            elif moves := await self._plan_together(left[:count]):
                found += moves
                count *= 2
            else:
                count = max(min(count, len(left)) // 2, 1)
        return found

    async def _plan_together(self, groups: list[_Group]) -> list[DrainMove]:
        """Give each group its best node. Return no moves if one of them would not run there."""
        load, planned, found = self._load.copy(), [], []
        for group in groups:
            try:
                node = (await self._candidates(group, load))[0]
                _check_not_pinned(self._view, group, self._source, node)
            except Conflict as error:
                found.append(_blocked(group, error))
                continue
            planned.append(_simulated_move(group, self._source, node))
            load[node.id] += len(group.services)
            found.append(self._describe(group, node))
        try:
            await self._moves.check_placements(planned, self._source, self._planned)
        except ShoalError:
            return []
        self._planned += planned
        self._load = load
        return found

    async def _plan_alone(self, group: _Group, *, asks_nodes: bool) -> DrainMove:
        try:
            return self._describe(group, await self._choose(group, asks_nodes=asks_nodes))
        except Conflict as error:
            return _blocked(group, error)

    async def _choose(self, group: _Group, *, asks_nodes: bool) -> Node:
        """Return the node with the fewest tasks that can take `group`. Raises Conflict."""
        refusals = []
        for node in (await self._candidates(group, self._load))[:SIMULATED_MAX]:
            move = _simulated_move(group, self._source, node)
            try:
                await self._moves.check_placements([move], self._source, self._planned)
                if asks_nodes:
                    await self._moves.prepare(group.volumes[0], node.id, self._source.id)
            except ShoalError as error:
                refusals.append(describe_error(error))
                continue
            _check_not_pinned(self._view, group, self._source, node)
            self._planned.append(move)
            self._load[node.id] += len(group.services)
            return node
        raise Conflict(refusals[0])

    async def _candidates(self, group: _Group, load: Counter[str]) -> list[Node]:
        """Return the nodes that are worth a dry run, the emptiest first. Raises Conflict."""
        await asyncio.sleep(0)  # a node may have hundreds of groups
        _check_source(self._view, group, self._source)
        missing = await self._missing_paths(group)
        suitable, unsuitable = [], []
        for node in sorted(self._others(), key=lambda n: (load[n.id], hostname_or_id(n))):
            try:
                _check_destination(self._view, group, self._source, node, missing.get(node.id, ()))
                suitable.append(node)
            except Conflict as error:
                unsuitable.append(str(error))
        if not suitable:
            raise Conflict([*unsuitable, "no other node is ready and active"][0])
        return suitable

    def _describe(self, group: _Group, node: Node) -> DrainMove:
        name = unique_name_or_id(self._view, node.id)
        command = _command(self._view, group.volumes[0], self._source, name)
        return DrainMove(volumes=group.volumes, services=group.names, to_node=name, command=command)

    async def _missing_paths(self, group: _Group) -> dict[str, list[str]]:
        """Return the needed paths of the drained node that others are known to lack, by node id."""
        paths = sorted({path for one in group.services for path in required_host_paths(one.spec)})
        if not paths:
            return {}
        nodes = [self._source, *self._others()]
        rows = await query_host_paths(self._requests, nodes, tuple(paths[:PATHS_MAX]))
        own = next(row.found for row in rows if row.node_id == self._source.id)
        return {
            row.node_id: [path for path in own if path not in row.found]
            for row in rows
            if not row.unknown
        }

    def _others(self) -> Iterator[Node]:
        for node in self._view.find(Node):
            if node.id != self._source.id and node.id not in self._silent:
                with contextlib.suppress(Conflict):
                    move_plan.check_node_usable(node, is_new=True)
                    yield node


def _blocked(group: _Group, error: Conflict) -> DrainMove:
    return DrainMove(volumes=group.volumes, services=group.names, obstacle=str(error))


def _groups(view: View, source: Node) -> list[_Group]:
    groups: list[_Group] = []
    for volume in sorted(set(_needed_volumes(view, source))):
        if not any(volume in group.volumes for group in groups):
            found = move_plan.find_move_group(view, volume, source)
            others = (one.name for one in found.volumes if move_plan.is_movable(one))
            new = _Group((volume, *others), found.services, found.is_of_one_slot)
            # A volume that all replicas share also takes those of single replicas along.
            groups = [*(group for group in groups if group.volumes[0] not in new.volumes), new]
    return groups


def _needed_volumes(view: View, source: Node) -> Iterator[str]:
    """Yield the volumes with their home on `source` whose services have no task elsewhere.

    Replicas with files on several nodes stay apart: a move would put two of them on one machine.
    """
    there = (record.id for record in records.list_on_node(view, source.id))
    users = (one for name in there for one in move_plan.services_using(view, name, source))
    for service in {one.id: one for one in users}.values():
        places = _places(view, service)
        if any(node_id not in ("", source.id) for _, node_id in places):
            continue
        for slot in {slot for slot, _ in places} - {0}:
            for at in homes.locate_all(view, service, slot):
                mode = sharing.sharing_mode(view, service, records.get(view, at.volume))
                is_at_home = at.node_id == source.id and mode is SharingMode.ONE
                if is_at_home and not is_bind_record_name(at.volume):
                    yield at.volume


def _places(view: View, service: Service) -> list[tuple[int, str]]:
    """Return the slots of `service` with their nodes or "", now or after `stack start`."""
    tasks = view.find(Task, service_id=service.id)
    if service.stopped_at is None or service.spec.mode.replicated is None:
        return [(task.slot, task.node_id) for task in tasks if should_run(task)]
    # As in `replicated.py`: the lowest of the stopped slots start again, and then unused ones.
    stopped = sorted(slot for slot, task in {t.slot: t for t in tasks}.items() if task.was_stopped)
    count = defaults.replicas(service.spec)
    slots = list(dict.fromkeys((*stopped, *range(1, count + 1))))[:count]
    return [(slot, at.node_id) for slot in slots for at in homes.locate_all(view, service, slot)]


def _dependencies_first(view: View, groups: list[_Group]) -> list[_Group]:
    """On a node that is drained already, a service starts only after its database has moved."""
    order = TopologicalSorter[int](dict.fromkeys(range(len(groups)), ()))
    dependents: dict[str, list[str]] = {}
    for service in view.all(Service):
        for name in dependencies.dependency_names(service.spec):
            dependents.setdefault(name, []).append(service.spec.name.lower())
    groups_of: dict[str, list[int]] = {}
    for index, group in enumerate(groups):
        for name in group.names:
            groups_of.setdefault(name.lower(), []).append(index)
    for first, group in enumerate(groups):
        own = {name.lower() for name in group.names}
        reached, queue = set(own), list(own)
        while queue:
            further = set(dependents.get(queue.pop(), ())) - reached
            reached |= further
            queue += further
        for later in sorted({index for name in reached - own for index in groups_of.get(name, ())}):
            order.add(later, first)
    try:
        return [groups[index] for index in order.static_order()]
    except CycleError:
        return groups


def _check_source(view: View, group: _Group, source: Node) -> None:
    move_plan.check_node_usable(source, is_new=False)
    for name in group.volumes:
        move_checks.check_source_unambiguous(view, name, source)
        users = move_plan.services_using(view, name, source)
        move_plan.check_services_movable(view, users, name, source)
    for service in group.services:
        if paths := bind_record_names(service):
            raise Conflict(
                f"service {service.spec.name} also writes to the bind mount "
                f"{paths[0].partition(':')[2]}; copy that yourself, and run: "
                f"{_command(view, group.volumes[0], source, 'NODE')}"
            )


def _check_not_pinned(view: View, group: _Group, source: Node, node: Node) -> None:
    """A move would rewrite such a constraint, and the compose file would then be refused."""
    for service in group.services:
        if STACK in service.spec.labels and move_plan.is_pinned_to(service.spec, source):
            name = unique_name_or_id(view, node.id)
            raise Conflict(
                f"a constraint keeps service {service.spec.name} on {hostname_or_id(source)}; "
                f"remove it from the compose file, or name {name} in it, and run: "
                f"{_command(view, group.volumes[0], source, name)}"
            )


def _check_destination(
    view: View, group: _Group, source: Node, node: Node, missing_paths: Sequence[str]
) -> None:
    for service in group.services:
        move_plan.check_constraints(service, source, node)
    if missing_paths:
        raise Conflict(
            f"node {hostname_or_id(node)} lacks {', '.join(missing_paths)}, which the tasks use on "
            f"{hostname_or_id(source)}; put that there first"
        )
    for name in group.volumes:
        if any(c.node_id == node.id for c in records.existing_copies(records.get(view, name))):
            raise Conflict(
                f"node {hostname_or_id(node)} has a volume {name} already; see: shoal volume homes"
            )


def _simulated_move(group: _Group, source: Node, destination: Node) -> move_checks.PlannedChange:
    move = Move(
        id="planned",
        source=source.id,
        destination=destination.id,
        volumes=tuple(CompanionVolume(name=name, old_name="") for name in group.volumes),
        is_of_one_slot=group.is_of_one_slot,
    )
    return group.services, move, destination


def _command(view: View, volume: str, source: Node, destination: str) -> str:
    is_unique = len(records.existing_copies(records.get(view, volume))) == 1
    flags = () if is_unique else ("--from", unique_name_or_id(view, source.id))
    return shlex.join(("shoal", "volume", "move", *flags, volume, destination))
