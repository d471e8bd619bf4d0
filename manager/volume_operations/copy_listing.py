"""Describes the copies of local volumes in the words of users, from their records. Does no I/O."""

import datetime as dt
from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from common.model.access_control import Caller
from common.model.base import Model
from common.model.node import Node
from common.model.service import Service
from common.model.volume import CopyState, VolumeCopy, VolumeRecord, original_volume_name
from common.protocol.local_volumes import LocalVolume
from manager.api.list_filters import Filters, Test, iter_matching, parse_filter_choice
from manager.api.nodes import find_node
from manager.store.view import View
from manager.volume_rules import consumers, node_reports, records, sharing
from manager.volume_rules.sharing import SharingMode

LOST, MOUNTED = "lost", "mounted"
STATES = (
    "home", "in use", "per node", "left behind", "older", "set aside", LOST, MOUNTED, "unclaimed",
)  # fmt: skip


class VolumeCopyInfo(Model, frozen=True, kw_only=True):
    """One copy of a volume, as the API shows it."""

    # These fields have no defaults, because the API leaves out fields that equal their default.
    name: str
    volume: str  # differs from `name` if a move or restore has set the copy aside
    node: str  # hostname
    node_id: str
    node_state: str  # ready, down, unknown or removed
    state: str  # one of STATES
    size: int  # in bytes; -1: unknown
    changed_at: dt.datetime | None
    is_measured: bool  # False: size and time are the stored ones, and containers are unknown
    stack: str  # the stack that has it as its own
    services: tuple[str, ...]
    removed_services: tuple[str, ...]
    containers: tuple[str, ...]  # names of containers that belong to no service


def list_copies(view: View, filters: Filters, caller: Caller | None = None) -> list[VolumeCopyInfo]:
    """Return the copies that pass the filters, by name and node. Raises Invalid and NotFound.

    `view` is the whole store. `caller` gets only the copies that its stacks own or use.
    """
    states = [
        parse_filter_choice("state", text.replace("-", " "), STATES)
        for text in filters.get("state", ())
    ]
    # Not by lookup alone, because a copy can outlive its node.
    places = (
        {c.hostname for r in view.all(VolumeRecord) for c in r.copies} if "node" in filters else ()
    )
    refs = [r if r in places else find_node(view, r).id for r in filters.get("node", ())]

    def stack_of(service: str) -> str:
        return consumers.service_stack(view.find(Service, name=service.lower())[0].spec)

    tests: dict[str, Test[VolumeCopyInfo]] = {
        "name": lambda copy, value: value in copy.name,
        "node": lambda copy, value: value in (copy.node_id, copy.node),
        "service": lambda copy, value: value.lower() in map(str.lower, copy.services),
        "stack": lambda copy, value: value in (copy.stack, *map(stack_of, copy.services)),
        "state": lambda copy, value: copy.state == value,
    }
    found: Iterable[VolumeCopyInfo] = (
        c for record in records.list_all(view) for c in describe_copies(view, record)
    )
    if caller is not None:
        found = filter(None, (redact(view, copy, caller) for copy in found))
    return list(iter_matching(found, {**filters, "state": states, "node": refs}, tests))


def redact(view: View, copy: VolumeCopyInfo, caller: Caller) -> VolumeCopyInfo | None:
    """Return what `caller` may know of `copy`, or None if its stacks neither own nor use it."""
    if caller.can_access_stack(""):
        return copy
    found = (service for name in copy.services for service in view.find(Service, name=name.lower()))
    own = tuple(
        one.spec.name for one in found if caller.can_access_stack(consumers.service_stack(one.spec))
    )
    stack = copy.stack if caller.can_access_stack(copy.stack) else ""
    return replace(copy, stack=stack, services=own, removed_services=()) if own or stack else None


def describe_copies(view: View, record: VolumeRecord) -> Iterator[VolumeCopyInfo]:
    """Yield the copies of a named volume that exist or were lost."""
    for copy in (
        sorted(record.copies, key=lambda one: one.hostname) if not record.is_bind_mount else ()
    ):
        if copy.is_missing and not copy.is_lost:
            continue
        node, services = view.get(Node, copy.node_id), services_using(view, record, copy)
        state = _state(view, record, copy, services)
        gone = (name for name in copy.users if not _exists(view, name))
        yield VolumeCopyInfo(
            name=record.id,
            volume=original_volume_name(record.id) if state == "set aside" else record.id,
            node=copy.hostname or copy.node_id,
            node_id=copy.node_id,
            node_state=node.status.state.value if node is not None else "removed",
            state=state,
            size=-1 if copy.is_lost else copy.size,
            changed_at=None if copy.is_lost else _time(copy.changed_at),
            is_measured=False,
            stack=_owner(record, copy, is_aside=state == "set aside"),
            services=tuple(sorted(service.spec.name for service in services)),
            removed_services=tuple(gone),
            containers=(),
        )


def with_measured_size(copy: VolumeCopyInfo, found: LocalVolume | None) -> VolumeCopyInfo:
    """Return `copy` with what its node has just said of it."""
    if found is None:
        return copy
    copy = replace(copy, containers=found.containers)
    if found.size < 0 or copy.state == LOST:
        return copy
    return replace(copy, size=found.size, changed_at=_time(found.changed_at), is_measured=True)


def services_using(view: View, record: VolumeRecord, copy: VolumeCopy) -> list[Service]:
    """Return the existing services that use `copy`, or may get it with their next task."""
    services = consumers.services_mounting(view, record.id, view.get(Node, copy.node_id))
    if not services or copy.state is CopyState.MOUNTED:
        return services
    if copy.state is CopyState.USED:
        elsewhere = {user for one in record.copies for user in one.users} - {*copy.users}
        return [
            service for service in services if consumers.consumer_name(service) not in elsewhere
        ]
    return services if node_reports.is_copy_needed(view, record, copy) else []


def _state(view: View, record: VolumeRecord, copy: VolumeCopy, services: list[Service]) -> str:
    match copy.state:
        case _ if copy.is_lost:
            return LOST
        case CopyState.MOUNTED:
            return MOUNTED
        case CopyState.USED:
            return "home" if record.home == copy.node_id else "in use"
        case CopyState.LEFT | CopyState.AWAY:
            return "left behind"
        case _ if original_volume_name(record.id) and not services:
            return "set aside"
        case CopyState.OLD:
            return "older"
    is_each = any(
        sharing.sharing_mode(view, service, record) is SharingMode.EACH for service in services
    )
    return "per node" if is_each else "unclaimed"


def _owner(record: VolumeRecord, copy: VolumeCopy, *, is_aside: bool) -> str:
    """Return the stack whose removal may take `copy`.

    The label stays when a compose file later calls the volume external. And a volume that existed
    before the stack, or was restored to another node, has none.
    """
    if (owner := record.owner) is None:
        return copy.stack
    is_known = is_aside or copy.state not in (CopyState.FOUND, CopyState.MOUNTED)
    return owner if copy.stack == owner or (is_known and not copy.stack) else ""


def _exists(view: View, service: str) -> bool:
    return any(not found.pending_delete for found in view.find(Service, name=service))


def _time(seconds: float) -> dt.datetime | None:
    """Return a node's time of a file, which can be any number."""
    return dt.datetime.fromtimestamp(int(seconds), dt.UTC) if 0 < seconds < 2**37 else None
