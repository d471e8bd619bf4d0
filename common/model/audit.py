"""The audit log: who has done what through the HTTP API (docs/operations/audit.md)."""

import datetime as dt

from common.model.base import Model, Object
from common.redaction import redact_credentials

PATH = "/audit"  # at the cluster's port of a manager; takes a list of records
TEXT_MAX = 300  # characters of each text in a record


class AuditRecord(Model, frozen=True, kw_only=True, omit_defaults=False):
    """One act of a client. It never contains a secret value."""

    time: dt.datetime
    who: str  # `Caller.audit_name`
    via: str  # `Caller.via`
    action: str  # such as create, update, remove, exec or start
    kind: str  # of the object, such as service or container
    name: str = ""
    id: str = ""
    stack: str = ""  # "": the object belongs to no stack
    node: str = ""  # hostname of the node that served the request; "" for changes of the store
    changes: tuple[str, ...] = ()  # one line for each field
    refused: bool = False
    error: str = ""  # why the request was refused, or did not complete
    count: int = 1  # number of requests that this record stands for


class AuditPage(Object, frozen=True, kw_only=True):
    """Some records of one part of the audit log, oldest first.

    The id of a part's newest page is the part's name. Full pages have the ids NAME/NUMBER, with the
    numbers from `first` to before `next`. Only the newest page has these two fields and `size`.
    """

    records: bytes  # lines of JSON, compressed with zlib
    first: int = 0
    next: int = 0
    size: int = 0  # bytes of memory that the full pages take


def sanitize_audit_text(text: str) -> str:
    """Return `text` as a record may have it: short, valid UTF-8, and without logins in URLs."""
    text = redact_credentials(text[: 4 * TEXT_MAX]).encode(errors="replace").decode()
    return text if len(text) <= TEXT_MAX else f"{text[: TEXT_MAX - 1]}…"


def caller_key(via: str, name: str) -> str:
    """Return the text by which stored variables remember a caller."""
    return f"{via}:{sanitize_audit_text(name)}"
