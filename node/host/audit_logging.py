"""Writes audit records that no cluster keeps to the daemon's log."""

import logging

from common.log import rate_limited_logger
from common.model.audit import AuditRecord

log = logging.getLogger("audit")
_refusals = rate_limited_logger("audit.refusals")


def log_audit_record(record: AuditRecord) -> None:
    fields = {
        "who": record.who,
        "via": record.via,
        "object": record.name,
        "id": record.id,
        "stack": record.stack,
        "changes": "; ".join(record.changes),
        "error": record.error,
        "count": record.count if record.count > 1 else 0,
        "at": record.time.isoformat(timespec="seconds"),
    }
    extra = {key: value for key, value in fields.items() if value}
    (_refusals if record.refused else log).info("%s %s", record.kind, record.action, extra=extra)
