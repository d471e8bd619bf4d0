"""Finds the audit records that a client asks for, and may see. Does no I/O."""

import datetime as dt
import itertools
from collections.abc import Iterator

import msgspec

from common.model.access_control import Caller
from common.model.audit import AuditRecord
from manager.audit import storage
from manager.store.view import View

_ID_MIN = 4  # a shorter text would be the start of many ids by chance


class AuditQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The conditions for records. "" and None: any."""

    limit: int
    who: str = ""
    stack: str = ""
    kind: str = ""
    object: str = ""  # a name, or the start of an id
    action: str = ""
    since: dt.datetime | None = None
    until: dt.datetime | None = None
    refused: bool | None = None

    def matches(self, record: AuditRecord) -> bool:
        return (
            self.who in ("", record.who)
            and self.stack in ("", record.stack)
            and self.kind in ("", record.kind)
            and self.action in ("", record.action)
            and self.refused in (None, record.refused)
            and (self.since is None or self.since <= record.time)
            and (self.until is None or record.time < self.until)
            and (
                self.object in ("", record.name)
                or (len(self.object) >= _ID_MIN and record.id.startswith(self.object))
            )
        )


def search_audit_log(view: View, query: AuditQuery, reader: Caller | None) -> list[AuditRecord]:
    """Return the newest matching records, oldest first.

    A `reader` who is no admin gets only those about the objects of its stacks.
    """

    def wanted(part: str) -> Iterator[AuditRecord]:
        for page in storage.newest_pages(view, part):
            for record in reversed(storage.read_records(page)):
                if query.matches(record) and _may_see(reader, record):
                    yield record

    found = [
        one
        for part in storage.list_partitions(view)
        for one in itertools.islice(wanted(part), query.limit)
    ]
    found.reverse()  # the records of one transaction have the same time, and keep their order
    return sorted(found, key=lambda record: record.time)[-query.limit :]


def _may_see(reader: Caller | None, record: AuditRecord) -> bool:
    if reader is None or reader.is_admin:
        return True
    # Records about the cluster itself, or a node's containers and images, have no stack either.
    may_have_stack = record.kind in ("service", "task", "network", "secret", "config", "volume")
    return (record.stack != "" or may_have_stack) and reader.can_access_stack(record.stack)
