"""Stores which stack's file defines a volume, so that this is known after the stack's removal."""

import datetime as dt
import itertools
from collections.abc import Iterator

from msgspec.structs import replace

from common.model.extension_labels import STACK
from common.model.service import Service
from common.model.volume import VolumeRecord, original_volume_name
from common.volumes import anonymous_volumes
from manager.control.chunked_iteration import for_each_in_chunks
from manager.specs import local_volumes
from manager.store.store import Event, Tx, View
from manager.store.watch import Kinds
from manager.volume_rules import consumers, stack_boundaries

PER_PASS = 200


def owner_stack(view: View, record: VolumeRecord) -> str | None:
    """Return the stack that owns the volume; "" if it is external, None if only labels can say.

    A compose file gives the stack's label to the mounts of all volumes but the external ones.
    """
    defining, borrowing = set[str](), set[str]()
    for service in consumers.services_mounting(view, record.id, removed=True):
        stack = consumers.service_stack(service.spec)
        if stack and not stack_boundaries.is_kept_out(view, service, record.id):
            slot = local_volumes.first_slot_mounting(service, record.id) or 0
            for mount in local_volumes.mounts_of_volume(service, record.id, slot, None):
                labels = mount.volume_options.labels if mount.volume_options else {}
                is_own = (labels or {}).get(STACK) == stack or anonymous_volumes.is_kept(mount)
                (defining if is_own else borrowing).add(stack)
    before = record.owner
    if borrowing & ({before} if before else {copy.stack for copy in record.copies}):
        return ""
    if not defining or before in defining - borrowing:
        return before
    return min(defining - borrowing, default="")


class VolumeOwnerReconciler:
    """Loop of the leader that writes the field `owner` of the records of volumes."""

    kinds: Kinds = frozenset({Service, VolumeRecord})

    def __init__(self) -> None:
        self._names: dict[str, None] = {}

    def load_state(self, view: View) -> Iterator[None]:
        self._names = {}
        yield from for_each_in_chunks(view.all(Service), self._note)

    def _note(self, service: Service) -> None:
        if consumers.service_stack(service.spec):
            self._names |= dict.fromkeys(local_volumes.volume_record_names(service))

    def on_event(self, event: Event) -> None:
        match event.object, event.old:
            case Service() as service, old if (
                not isinstance(old, Service) or old.spec != service.spec
            ):
                self._note(service)
                if isinstance(old, Service):  # it may have given up a volume
                    self._note(old)
            case VolumeRecord() as record, _ if event.action != "remove":
                self._names |= dict.fromkeys(
                    filter(None, (record.id, original_volume_name(record.id)))
                )

    @property
    def is_dirty(self) -> bool:
        return bool(self._names)

    @property
    def wake_at(self) -> dt.datetime | None:
        return None

    def reconcile(self, tx: Tx, now: dt.datetime) -> None:
        for name in list(itertools.islice(self._names, PER_PASS)):
            if tx.is_full:
                return
            del self._names[name]
            record = tx.get(VolumeRecord, name)
            if record is None or record.is_bind_mount or (stack := owner_stack(tx, record)) is None:
                continue
            # Copies that were set aside can outlive the volume. A service makes one its own volume.
            aside = (r for r in tx.find(VolumeRecord, origin=name) if _is_unused(tx, r))
            for one in (record, *aside):
                if one.owner != stack:
                    tx.put(replace(one, owner=stack))


def _is_unused(view: View, record: VolumeRecord) -> bool:
    return not record.key and not consumers.services_mounting(view, record.id, removed=True)
