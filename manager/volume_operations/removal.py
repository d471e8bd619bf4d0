"""Removes copies of a local volume from their nodes, after it has checked all of them."""

from collections.abc import AsyncGenerator, Sequence
from functools import partial

from common.errors import Conflict, NotFound, ShoalError, describe_error
from common.model.access_control import Caller
from common.model.base import Model
from common.model.node import Node
from common.model.service import Service
from common.model.task import Task
from common.model.volume import CopyState, VolumeRecord
from common.protocol.local_volumes import REMOVE, VolumeRequest
from common.waiting import at_most
from manager.access.stack_ownership import admin_only_error
from manager.api.nodes import find_node
from manager.deployments import removed_dumps
from manager.queries.nodes import node_removal_commands, unique_name_or_id
from manager.store.store import Store, Tx, View
from manager.volume_operations import copy_listing, sizes
from manager.volume_operations.copy_listing import VolumeCopyInfo
from manager.volume_operations.node_volumes import VolumeRequester
from manager.volume_rules import consumers, newer_copies, record_updates, records

REPORT_S = 10.0  # how long the record may take to follow a removal


class NoSuchVolume(NotFound):
    """Unlike an unknown node, this is no error with `--force`."""


class RemovalStep(Model, frozen=True, kw_only=True):
    """One line of the answer: a copy that is gone or has an error, or the end."""

    name: str = ""
    node: str = ""
    warning: str = ""
    error: str = ""
    is_done: bool = False


def select_copies_to_remove(
    view: View,
    name: str,
    *,
    node: str,
    stack: str,
    caller: Caller | None,
    skips_absent: bool = False,
) -> list[VolumeCopyInfo]:
    """Return the copy on `node`, or else all copies with those set aside, if they may be removed.

    With `stack`, only those that this stack owns. `view` is the whole store, and `caller` is None
    for an admin. With `skips_absent`, an old copy on a node that is away is no obstacle, and is
    returned, too. Raises Conflict, Forbidden, Invalid and NotFound.
    """
    group = [records.get(view, name), *(() if node else records.list_retained_copies(view, name))]
    every = [
        c
        for r in group
        for c in copy_listing.describe_copies(view, r)
        if name in (c.name, c.volume)
    ]
    every = [copy for copy in every if caller is None or copy_listing.redact(view, copy, caller)]
    found = [copy for copy in every if stack in ("", copy.stack)]
    if node:
        # A copy can outlive its node, and a machine that has joined again can be there twice.
        named = [copy for copy in found if node in (copy.node_id, copy.node)]
        id = named[0].node_id if len(named) == 1 else find_node(view, node).id
        found = [copy for copy in found if copy.node_id == id]
    if not found:
        places = ", ".join(copy.node for copy in every)
        where = f" on {node}" if node else f" of stack {stack}" if stack else ""
        hint = f"it is on {places}" if places else "see: shoal volume ls --all-nodes"
        raise NoSuchVolume(f"no such volume{where}: {name}; {hint}")
    for copy in found:
        _check_rights(view, copy, caller)
    for copy in found:
        _check_moves(view, copy)
        _check_services(view, copy, keeps_stopped=bool(stack), is_alone=bool(node))
    for copy in found:
        if not (skips_absent and _is_absent_old_copy(view, copy)):
            _check_node(view, copy, caller)
    return found


def _check_rights(view: View, copy: VolumeCopyInfo, caller: Caller | None) -> None:
    """Raise Forbidden unless `copy` is of a stack of `caller`, and no other stack has a use for it.

    So the checks that follow name no service that `caller` may not see.
    """
    if caller is None:
        return
    what = f"remove volume {copy.name} on {copy.node}"
    if not copy.stack or not caller.can_access_stack(copy.stack):
        raise admin_only_error(caller, f"{what}, which none of its stacks owns")
    services = consumers.services_mounting(
        view, copy.name, view.get(Node, copy.node_id), removed=True
    )
    if not all(
        caller.can_access_stack(consumers.service_stack(service.spec)) for service in services
    ):
        raise admin_only_error(caller, f"{what}, which a service outside of its stacks mounts")


def _check_moves(view: View, copy: VolumeCopyInfo) -> None:
    if any(view.has(Service, moved_volume=name) for name in (copy.name, copy.volume)):
        raise Conflict(f"volume {copy.volume} is being moved or restored; wait until that is done")


def _check_services(
    view: View, copy: VolumeCopyInfo, *, keeps_stopped: bool, is_alone: bool
) -> None:
    record = records.get(view, copy.name)
    has_files = any(not one.is_lost for one in records.copies_in_use(view, record))
    if is_alone and has_files and copy.state == "left behind":
        return  # with this, the user chooses the files that the tasks have now
    for name in copy.services:
        service = view.find(Service, name=name.lower())[0]
        if not (keeps_stopped or consumers.needs_volume(view, service, copy.name)):
            continue
        can_scale = service.spec.mode.replicated is not None and not keeps_stopped
        remedy = f"shoal service scale {name}=0" if can_scale else f"shoal service rm {name}"
        raise Conflict(
            f"service {name} needs volume {copy.name} on {copy.node}, so nothing was removed. If "
            f"its files may go, first run: {remedy}"
        )


def _is_old(copy: VolumeCopyInfo) -> bool:
    return copy.state in ("left behind", "older", "set aside")


def _is_absent_old_copy(view: View, copy: VolumeCopyInfo) -> bool:
    if copy.node_state in ("ready", "removed"):
        return False
    return _is_old(copy) or removed_dumps.is_dump(view, copy.stack, copy.name)


def _check_node(view: View, copy: VolumeCopyInfo, caller: Caller | None) -> None:
    node = view.get(Node, copy.node_id)
    if node is None or (copy.state == copy_listing.LOST and _is_missing(view, copy)):
        return
    if copy.node_state != "ready":
        way = f"Start {copy.node}; or, if it is gone for good: {_node_removal(view, node)}"
        if caller is not None:
            way = f"Ask an admin to start {copy.node}, or to remove that node"
        raise Conflict(
            f"volume {copy.name} is on {copy.node}, which is {_away(copy)}, so nothing was "
            f"removed. {way}"
        )
    for task in view.find(Task, node_id=node.id):
        service = view.get(Service, task.service_id) if task.status.state.on_node else None
        if service is not None and consumers.task_mounts_volume(service, task, copy.name):
            raise Conflict(
                f"a task still has volume {copy.name} on {copy.node}, so nothing was "
                "removed; try again when it has ended"
            )


def _node_removal(view: View, node: Node) -> str:
    return node_removal_commands(node).replace(node.id, unique_name_or_id(view, node.id))


def _away(copy: VolumeCopyInfo) -> str:
    return "down" if copy.node_state == "down" else "not connected"


def _is_missing(view: View, copy: VolumeCopyInfo) -> bool:
    stored = records.get(view, copy.name).find_copy(copy.node_id)
    return stored is None or stored.is_missing


def in_order_of_removal(copies: Sequence[VolumeCopyInfo]) -> list[VolumeCopyInfo]:
    """Put the newest files last, so that an interruption leaves no service with only older ones."""
    return sorted(copies, key=lambda copy: (copy.state == "home", copy.state == "in use"))


class VolumeRemoval:
    """Removes copies for one request."""

    def __init__(
        self,
        store: Store,
        asks: VolumeRequester,
        caller: Caller | None,
        *,
        skips_absent: bool = False,
    ) -> None:
        """`store` must show all stacks. For the others, see `select_copies_to_remove`."""
        self._skips_absent = skips_absent
        self._caller = caller
        self._store = store
        self._asks = asks

    async def prepare(self, name: str, *, node: str = "", stack: str = "") -> list[VolumeCopyInfo]:
        """Return `select_copies_to_remove`, if all their nodes answer and no container has them."""
        found = self._select(name, node, stack)
        there = [copy for copy in found if not _is_missing(self._store.view(), copy)]
        there = [copy for copy in there if not self._is_skipped(copy)]
        there, silent = await sizes.with_sizes(self._asks, there)
        if silent:
            raise Conflict(f"volume {name} was not removed, because {silent[0]}")
        for copy in there:
            if copy.containers and self._caller is not None:
                what = f"remove volume {copy.name} on {copy.node}, which a standalone container has"
                raise admin_only_error(self._caller, what)
            if copy.containers:
                raise Conflict(
                    f"container {copy.containers[0]} has volume {copy.name} on {copy.node}, so "
                    f"nothing was removed. First run there: shoal rm {' '.join(copy.containers)}"
                )
        # The nodes may have taken long, and a service may have come meanwhile.
        again = self._select(name, node, stack)
        if {(c.name, c.node_id) for c in again} != {(c.name, c.node_id) for c in found}:
            raise Conflict(f"the copies of volume {name} have just changed; try again")
        return found

    async def execute(self, found: Sequence[VolumeCopyInfo]) -> AsyncGenerator[RemovalStep, None]:
        """Remove the copies, and stop at the first error."""
        for copy in in_order_of_removal(found):
            try:
                yield RemovalStep(name=copy.name, node=copy.node, warning=await self._remove(copy))
            except ShoalError as error:
                text = f"cannot remove volume {copy.name} on {copy.node}: {describe_error(error)}"
                yield RemovalStep(name=copy.name, node=copy.node, error=text)
                return
        yield RemovalStep(is_done=True)

    def _select(self, name: str, node: str, stack: str) -> list[VolumeCopyInfo]:
        view = self._store.view()
        return select_copies_to_remove(
            view, name, node=node, stack=stack, caller=self._caller, skips_absent=self._skips_absent
        )

    def _is_skipped(self, copy: VolumeCopyInfo) -> bool:
        return self._skips_absent and _is_absent_old_copy(self._store.view(), copy)

    async def _remove(self, copy: VolumeCopyInfo) -> str:
        """Remove one copy. Return a warning, or ""."""
        view = self._store.view()
        for now in copy_listing.describe_copies(view, records.get(view, copy.name)):
            if now.node_id == copy.node_id:
                _check_rights(view, now, self._caller)
                _check_moves(view, now)
                _check_services(view, now, keeps_stopped=False, is_alone=True)
        if self._is_skipped(copy):
            await self._store.update(lambda tx: newer_copies.give_up(tx, copy.name, copy.node_id))
            what = "an old copy of" if _is_old(copy) else "the Redis dump in"
            return (
                f"{what} volume {copy.name} stays on {copy.node}, which is {_away(copy)}; "
                "to remove it, repeat this command when that node is back"
            )
        is_out_of_reach = copy.node_state == "removed"
        if not is_out_of_reach and not _is_missing(view, copy):
            request = VolumeRequest(request_id="", action=REMOVE, name=copy.name)
            await self._asks.request(copy.node_id, request)
            await self._wait_reported(copy)
        await self._store.update(partial(_drop, copy))
        if not is_out_of_reach or copy.state == copy_listing.LOST:
            return ""
        return (
            f"{copy.node} is no longer a node of this cluster. The cluster has forgotten its "
            f"volume {copy.name}, but the files stay on that machine"
        )

    async def _wait_reported(self, copy: VolumeCopyInfo) -> None:
        """Wait for the node's report, so that the user's next command sees the removal."""
        async with at_most(REPORT_S):
            await self._store.wait_until(lambda view: _is_missing(view, copy), VolumeRecord)


def _drop(copy: VolumeCopyInfo, tx: Tx) -> None:
    """Forget a copy of which no node will report the removal."""
    stored = records.get(tx, copy.name).find_copy(copy.node_id)
    if stored is None:
        return
    if stored.state is not CopyState.MOUNTED and (stored.is_lost or copy.node_state == "removed"):
        record_updates.forget(tx, copy.name, copy.node_id)
    record_updates.prune_record(tx, copy.name)
