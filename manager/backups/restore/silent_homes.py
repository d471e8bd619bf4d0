"""Keeps a restore on another node from starting a second writer beside a silent home.

The leader cannot tell a dead machine from one that is cut off and still serves visitors. So the
client has to state that the home writes no more (`cli/machines/old_machine.py`).
"""

import contextlib
import datetime as dt
import ipaddress
from collections.abc import AsyncGenerator, Container, Iterable, Iterator, Sequence

from msgspec.structs import replace

from common.errors import Conflict
from common.model.base import Model
from common.model.node import Node
from common.reason_codes import Reason
from manager.queries import nodes
from manager.store.store import Store, View
from manager.volume_operations import change_state, move_plan
from manager.volume_operations.prepared_change import PreparedChange, Progress
from manager.volume_rules import consumers, records

_ADDRESSES_MAX = 4


class WaitingVolume(Model, frozen=True, kw_only=True):
    """A volume of a silent home. It has either a node to be restored on, or an `obstacle`."""

    # These fields have no defaults, because the API leaves out fields that equal their default.
    name: str
    services: tuple[str, ...]
    backup_at: dt.datetime | None  # None: it has none, or only the user's backup program knows
    to: str  # the node's name, or its id if that is ambiguous
    obstacle: str  # with the remedy
    group: str = ""  # if not empty, the volume is not restored: a new member copies from this group
    # With `to`, it starts empty, and `obstacle` says why. Without, it has no backup, and waits
    # until the user allows that.
    is_emptied: bool = False


class SilentHome(Model, frozen=True, kw_only=True):
    """A node that a restore leaves behind, and what a client needs to try its machine."""

    node_id: str
    hostname: str
    addresses: tuple[str, ...]  # the one in the cluster, then public ones
    is_reached: bool  # another node reaches it, so it runs
    has_left: bool  # it has left the cluster, and stopped its tasks
    volumes: tuple[WaitingVolume, ...]


def describe_home(node: Node, volumes: Iterable[WaitingVolume]) -> SilentHome:
    public = filter(_is_public, node.description.addresses4)
    addresses = [*dict.fromkeys(filter(None, (node.status.addr, *public)))]
    return SilentHome(
        node_id=node.id,
        hostname=nodes.hostname_or_id(node),
        addresses=tuple(addresses[:_ADDRESSES_MAX]),
        is_reached=bool(node.status.reached_by),
        has_left=node.status.reason is Reason.NODE_LEFT,
        volumes=tuple(volumes),
    )


def restored_volumes(view: View, changes: Iterable[PreparedChange]) -> Iterator[WaitingVolume]:
    for prepared in changes:
        for name in prepared.change.volume_names:
            yield WaitingVolume(
                name=name,
                services=tuple(sorted(user.spec.name for user in prepared.affected_services)),
                backup_at=prepared.backup_times.get(name),
                to=nodes.unique_name_or_id(view, prepared.destination.id),
                obstacle="",
            )


def left_by(view: View, changes: Sequence[PreparedChange]) -> list[SilentHome]:
    """Return the silent homes that `changes` take volumes from."""
    by_node: dict[str, list[WaitingVolume]] = {}
    for prepared in changes:
        if _leaves_silent_home(view, prepared):
            by_node.setdefault(prepared.source.id, []).extend(restored_volumes(view, [prepared]))
        for node_id, volume in _silent_members(view, prepared):
            by_node.setdefault(node_id, []).append(volume)
    return [
        describe_home(move_plan.source_node(view, node_id), volumes)
        for node_id, volumes in by_node.items()
    ]


def _silent_members(view: View, prepared: PreparedChange) -> Iterator[tuple[str, WaitingVolume]]:
    """Yield the given-up volumes whose members may still run, each with the id of its node."""
    for name in prepared.given_up:
        home = records.get(view, name).home
        if home and _is_silent(view, home):
            users = consumers.services_mounting(view, name)
            volume = WaitingVolume(
                name=name,
                services=tuple(sorted(service.spec.name for service in users)),
                backup_at=min(prepared.backup_times.values(), default=None),
                to="the other members",
                obstacle="",
            )
            yield home, volume


def guard(store: Store, prepared: PreparedChange, stopped_nodes: Container[str]) -> PreparedChange:
    """Return `prepared`, changed so that it fails if its home falls silent or returns meanwhile.

    Raises Conflict if the home is silent now, and not among `stopped_nodes`.
    """
    home, fill = nodes.hostname_or_id(prepared.source), prepared.work
    was_silent = _leaves_silent_home(store.view(), prepared)
    for silent in left_by(store.view(), [prepared]):
        if silent.node_id not in stopped_nodes:
            raise Conflict(
                f"{silent.hostname} is silent, but may still run, and write to "
                f"{', '.join(volume.name for volume in silent.volumes)}; nothing was restored. Use "
                "the command of release 0.6.0 or later, which tries that machine first, and has "
                "--machine-is-off"
            )

    async def work() -> AsyncGenerator[Progress, None]:
        assert fill is not None
        if not was_silent and _has_unconfirmed_stops(store.view(), prepared):
            raise Conflict(f"{home} has fallen silent, and may still write; repeat the command")
        async with contextlib.aclosing(fill()) as reports:
            async for report in reports:
                yield report

    return replace(prepared, work=work, leaves_silent_home=was_silent)


def _leaves_silent_home(view: View, prepared: PreparedChange) -> bool:
    return prepared.source.id != prepared.destination.id and _is_silent(view, prepared.source.id)


def _is_silent(view: View, node_id: str) -> bool:
    node = view.get(Node, node_id)
    if node is None:
        return True  # its removal has not stopped a machine that is cut off
    return not nodes.is_ready(view, node_id) and node.status.reason is not Reason.NODE_LEFT


def _has_unconfirmed_stops(view: View, prepared: PreparedChange) -> bool:
    return _leaves_silent_home(view, prepared) and any(
        task.node_id == prepared.source.id and task.status.state.on_node
        for service in prepared.services
        for task in change_state.affected_tasks(view, service, prepared.change)
    )


def _is_public(address: str) -> bool:
    try:
        return ipaddress.ip_address(address).is_global
    except ValueError:  # nodes are not trusted
        return False
