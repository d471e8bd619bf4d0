"""Stores what the nodes report of their volumes, and sends them the marks for their copies."""

import asyncio
import itertools
import logging
from collections.abc import Iterable, Sequence
from functools import partial

from msgspec.structs import replace

from common.errors import ShoalError, Unavailable
from common.model.node import Node, VolumeInventory
from common.model.service import Service
from common.model.volume import VolumeRecord, original_volume_name
from common.protocol.local_volumes import (
    MARK,
    MARKS_MAX,
    VolumeCopyMetadata,
    VolumeReport,
    VolumeRequest,
)
from common.protocol.timeouts import retry_backoff
from manager.dispatcher.requests.volume_requests import VolumeRequests
from manager.specs import local_volumes
from manager.store.store import Event, Store, Tx, View, WatchLagged
from manager.store.watch import Kinds
from manager.volume_rules import legacy_format, node_reports, records

log = logging.getLogger(__name__)

PER_TX = 100  # volumes in one transaction, so that the event loop stays responsive


class _Disk:
    """The volumes of one connected node, as it has reported them."""

    def __init__(self, hello: VolumeReport) -> None:
        self.hello = hello
        self.volumes = {one.name: one for one in hello.volumes}
        self.unstored: dict[str, None] = {}  # names whose records do not have the last report yet
        self.storing: set[str] = set()  # names from `unstored` whose write is in progress
        self.unmarked: dict[str, None] = {}  # names whose marks have to be checked
        self.is_marking = False


class VolumeReports:
    """Keeps the records of volumes and the nodes' disks in agreement, while this manager leads."""

    def __init__(self, store: Store, asks: VolumeRequests) -> None:
        self._store = store
        self._asks = asks
        self._disks: dict[str, _Disk] = {}
        self._to_store: dict[str, None] = {}  # ids of nodes
        self._to_mark: dict[str, None] = {}
        self._reported, self._changed = asyncio.Event(), asyncio.Event()

    async def on_node_connected(self, node_id: str, report: VolumeReport | None) -> None:
        """Store the volumes in a node's hello. It must get no task before that.

        Raises the errors of the store.
        """
        self._disks.pop(node_id, None)
        view = self._store.view()
        if (node := view.get(Node, node_id)) is None or report is None:
            return
        disk = self._disks[node_id] = _Disk(report)
        known = {
            one.id for one in view.find(VolumeRecord, node_id=node_id) if not one.is_bind_mount
        }
        names = iter(
            sorted(known | legacy_format.volume_names(view, node_id) | disk.volumes.keys())
        )
        while some := list(itertools.islice(names, PER_TX)):
            # Usually nothing has changed, and a transaction would wait for the other managers.
            view = self._store.view()
            if any(
                self._noted(view, node, disk, name, was_away=True) != view.get(VolumeRecord, name)
                for name in some
            ):
                await self._store.update(partial(self._note, node_id, disk, some, was_away=True))
            await asyncio.sleep(0)
        if node.volumes != VolumeInventory():
            await self._store.update(partial(_set_reported, node_id))
        self._check_marks(node_id, disk.volumes)

    def on_report(self, node_id: str, report: VolumeReport | None) -> None:
        """Take note of a change that a connected node reports."""
        disk = self._disks.get(node_id)
        if disk is None or report is None:
            return
        volumes = {one.name: one for one in report.volumes}
        changed = [name for name, one in volumes.items() if disk.volumes.get(name) != one]
        disk.unstored |= dict.fromkeys((*changed, *sorted(report.removed)))
        for name in report.removed:
            disk.volumes.pop(name, None)
        disk.volumes |= volumes
        self._to_store[node_id] = None
        self._reported.set()

    def on_node_disconnected(self, node_id: str, hello: VolumeReport | None = None) -> None:
        """Forget what a node has reported. Its next hello has all that is not stored yet.

        `hello` is what `on_node_connected` got, in case the node has begun another session since.
        """
        if (disk := self._disks.get(node_id)) is not None and (
            hello is None or disk.hello is hello
        ):
            del self._disks[node_id]

    async def run(self) -> None:
        """Run until cancelled. Raises the errors of the store."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._store_reports(), name="volume reports")
            group.create_task(self._watch(), name="volume records")
            while True:
                await self._changed.wait()
                self._changed.clear()
                due, self._to_mark = self._to_mark, {}
                for node_id in due:
                    if (disk := self._disks.get(node_id)) is not None and not disk.is_marking:
                        disk.is_marking = True
                        group.create_task(self._mark(node_id, disk), name="volume marks")

    async def _store_reports(self) -> None:
        while True:
            await self._reported.wait()
            self._reported.clear()
            due, self._to_store = self._to_store, {}
            for node_id in due:
                while (disk := self._disks.get(node_id)) is not None and disk.unstored:
                    some = _take(disk.unstored, PER_TX)
                    disk.storing = set(some)
                    await self._store.update(partial(self._note, node_id, disk, some))
                    disk.storing.clear()
                    self._check_marks(node_id, some)

    def _note(
        self, node_id: str, disk: _Disk, names: list[str], tx: Tx, *, was_away: bool = False
    ) -> None:
        node = tx.get(Node, node_id)
        if node is None or self._disks.get(node_id) is not disk:
            return
        renamed = {
            original_volume_name(name) for name in names if name in disk.volumes and not was_away
        }
        for name in names:
            # The late report of a move or restore. The volume may be on its way back by now.
            if name not in disk.volumes and name in renamed and _is_used(tx, name, node_id):
                continue
            node_reports.store_record(
                tx, node, self._noted(tx, node, disk, name, was_away=was_away)
            )
        if node.volumes is not None:  # what is left there has not been migrated yet
            tx.put(replace(node, volumes=legacy_format.without_volumes(node.volumes, set(names))))

    def _noted(
        self, view: View, node: Node, disk: _Disk, name: str, *, was_away: bool
    ) -> VolumeRecord:
        return node_reports.apply_report(
            view,
            node,
            name,
            disk.volumes.get(name),
            was_away=was_away,
            connected=self._disks,
        )

    async def _watch(self) -> None:
        kinds: Kinds = frozenset({Service, VolumeRecord})
        with self._store.watch(kinds=kinds) as watcher:
            while True:
                try:
                    for event in await watcher.next():
                        self._observe(event)
                except WatchLagged:
                    self._check_all(("",))

    def _observe(self, event: Event) -> None:
        match event.object, event.old:
            case VolumeRecord() as record, _:
                for copy in record.copies:
                    self._check_marks(copy.node_id, (record.id,))
            case Service() as new, Service() as old if (
                old.spec == new.spec
                and old.anonymous_volumes == new.anonymous_volumes
                and not new.pending_delete
            ):
                moves = filter(None, (old.volume_move, new.volume_move))
                self._check_names([swap.new_name for move in moves for swap in move.swaps])
            case Service() as new, old:
                for service in (one for one in (old, new) if isinstance(one, Service)):
                    template = local_volumes.effective_template(service)
                    sources = [mount.source for mount in local_volumes.volume_mounts(template)]
                    self._check_names(sources)
                    if starts := tuple(s.partition("{{")[0] for s in sources if "{{" in s):
                        self._check_all(starts)

    def _check_names(self, names: Sequence[str]) -> None:
        for node_id in self._disks if names else ():
            self._check_marks(node_id, names)

    def _check_all(self, starts: tuple[str, ...]) -> None:
        for node_id, disk in self._disks.items():
            self._check_marks(node_id, [name for name in disk.volumes if name.startswith(starts)])

    def _check_marks(self, node_id: str, names: Iterable[str]) -> None:
        disk = self._disks.get(node_id)
        if disk is not None:
            disk.unmarked |= {name: None for name in names if name in disk.volumes}
            if disk.unmarked:
                self._to_mark[node_id] = None
                self._changed.set()

    async def _mark(self, node_id: str, disk: _Disk) -> None:
        """Send the node the marks that differ from its own, until none is left to check."""
        backoff = retry_backoff()
        try:
            while disk.unmarked and self._disks.get(node_id) is disk:
                marks = self._differing(node_id, disk, _take(disk.unmarked, MARKS_MAX))
                try:
                    if marks:
                        request = VolumeRequest(request_id="", action=MARK, marks=marks)
                        await self._asks.request(node_id, request)
                    await asyncio.sleep(0)
                except ShoalError as error:
                    level = logging.INFO if isinstance(error, Unavailable) else logging.WARNING
                    log.log(level, "cannot mark the volumes of node %s: %s", node_id, error)
                    disk.unmarked |= dict.fromkeys(marks)
                    await asyncio.sleep(backoff.next_delay_s())
        finally:
            disk.is_marking = False

    def _differing(
        self, node_id: str, disk: _Disk, names: list[str]
    ) -> dict[str, VolumeCopyMetadata]:
        view = self._store.view()
        node, found = view.get(Node, node_id), {}
        for name in names:
            reported = disk.volumes.get(name)
            # A mark would hide a loss that is not stored yet. The name is checked again after that.
            if node is None or reported is None or name in disk.unstored or name in disk.storing:
                continue
            if (mark := node_reports.desired_copy_metadata(view, node, reported)) != (
                reported.mark or VolumeCopyMetadata()
            ):
                found[name] = mark
        return found


def _take(names: dict[str, None], most: int) -> list[str]:
    some = list(itertools.islice(names, most))
    for name in some:
        del names[name]
    return some


def _is_used(tx: Tx, name: str, node_id: str) -> bool:
    return any(copy.node_id == node_id for copy in records.copies_in_use(tx, records.get(tx, name)))


def _set_reported(node_id: str, tx: Tx) -> None:
    """Note that the records have all volumes of a node."""
    if (node := tx.get(Node, node_id)) is not None:
        tx.put(replace(node, volumes=VolumeInventory()))
