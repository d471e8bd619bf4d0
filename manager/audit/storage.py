"""Keeps audit records in the store, in compressed pages. Does no I/O.

The log has parts with a size of their own, so that neither refusals nor a busy node push out
the changes of the cluster. A record in a page takes about a tenth of the memory of an object.
"""

import datetime as dt
import zlib
from collections.abc import Iterable, Iterator, Sequence

import msgspec
from msgspec.structs import replace

from common.model.access_control import ALL_STACKS, Caller
from common.model.audit import AuditPage, AuditRecord, sanitize_audit_text
from common.model.caller_context import current_caller
from common.model.node import Node
from manager.store.view import Tx, View

CHANGES, REQUESTS, REFUSALS = "changes", "requests", "refusals"
BYTES_MAX = {CHANGES: 2 << 20, REQUESTS: 1 << 20, REFUSALS: 256 << 10}  # of each part's full pages
# The changes that restricted callers make in one stack have a part of their own, CHANGES:STACK.
OF_STACK_BYTES_MAX = 512 << 10
# Before compression. Each write copies the newest page into the Raft log, so pages are small.
PAGE_BYTES = 8 << 10
_OBJECT_BYTES = 500  # the memory that a page takes apart from its records
_TEXTS = ("who", "via", "action", "kind", "name", "id", "stack", "error")
_CHANGES_MAX = 20  # in a node's record

_encoder = msgspec.json.Encoder()
_decoder = msgspec.json.Decoder(AuditRecord)


def current_author() -> str:
    """Return the name of the client that makes the current change."""
    caller = current_caller()
    return sanitize_audit_text(caller.audit_name) if caller is not None else ""


def partition_for_change(caller: Caller, stack: str) -> str:
    """Return the part for a change, so that no role pushes out the records of other stacks."""
    if caller.is_admin:
        return CHANGES
    # Only the stacks and patterns that an admin has named get a part, to limit their number.
    return f"{CHANGES}:{caller.entry_for(stack) or ALL_STACKS}"


def list_partitions(view: View) -> list[str]:
    """Return the names of all parts."""
    newest = (page.id for page in view.all(AuditPage) if "/" not in page.id)
    return [*BYTES_MAX, *sorted(id for id in newest if id not in BYTES_MAX)]


def append(tx: Tx, part: str, records: Iterable[AuditRecord]) -> None:
    """Add `records` to a part of the log, and delete its oldest pages if it is too large."""
    newest = tx.get(AuditPage, part) or AuditPage(id=part, records=zlib.compress(b""))
    lines = bytearray(zlib.decompress(newest.records))
    first, next, size = newest.first, newest.next, newest.size
    for record in records:
        _encoder.encode_into(record, lines, -1)
        lines += b"\n"
        if len(lines) >= PAGE_BYTES:
            size += _size(tx.put(AuditPage(id=f"{part}/{next}", records=zlib.compress(lines))))
            next += 1
            lines.clear()
    while size > BYTES_MAX.get(part, OF_STACK_BYTES_MAX) and (
        oldest := tx.get(AuditPage, f"{part}/{first}")
    ):
        tx.delete(AuditPage, oldest.id)
        first, size = first + 1, size - _size(oldest)
    tx.put(replace(newest, records=zlib.compress(lines), first=first, next=next, size=size))


def append_from_node(tx: Tx, node_id: str, records: Sequence[AuditRecord]) -> None:
    """Add the records that a node has sent.

    They get the node's name here, so that no node can speak for another one, or for the store.
    """
    node = tx.get(Node, node_id)
    name = sanitize_audit_text((node.description.hostname if node is not None else "") or node_id)
    for part, refused in ((REQUESTS, False), (REFUSALS, True)):
        if some := [_bounded(one, name, tx.now) for one in records if one.refused == refused]:
            append(tx, part, some)


def _bounded(record: AuditRecord, node: str, now: dt.datetime) -> AuditRecord:
    """Return a node's record with short texts, and a time that cannot hide later records."""
    texts = {name: sanitize_audit_text(getattr(record, name)) for name in _TEXTS}
    time = record.time if record.time.tzinfo is not None and record.time <= now else now
    changes = tuple(map(sanitize_audit_text, record.changes[:_CHANGES_MAX]))
    return replace(record, node=node, time=time, changes=changes, **texts)


def newest_pages(view: View, part: str) -> Iterator[AuditPage]:
    """Yield the pages of a part, newest first."""
    if (newest := view.get(AuditPage, part)) is None:
        return
    yield newest
    for number in reversed(range(newest.first, newest.next)):
        if (page := view.get(AuditPage, f"{part}/{number}")) is not None:
            yield page


def read_records(page: AuditPage) -> list[AuditRecord]:
    return _decoder.decode_lines(zlib.decompress(page.records))


def _size(page: AuditPage) -> int:
    return len(page.records) + _OBJECT_BYTES
