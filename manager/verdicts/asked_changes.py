"""Decides whether a later command has undone a change of a service before it has run. Does no I/O.

Each command starts from the spec that the last one has left. So a later spec usually contains the
earlier change, and then runs it. Only the tasks' spec counts: all else applies once it is stored.
"""

import dataclasses
import datetime as dt
from typing import Any

import msgspec

from common.model.service import Service, ServiceSpec
from manager.specs import revisions


@dataclasses.dataclass(frozen=True, slots=True)
class AskedChange:
    """The tasks' spec before and after a change, as plain values, and when it was stored."""

    before: Any
    after: Any
    at: dt.datetime

    def is_overtaken(self, service: Service) -> bool:
        """Whether `service` has lost the change, and no revision with it has worked since."""
        current = revisions.current_revision(service)
        if current.cause == revisions.FAILED_UPDATE or self._is_in(service.spec):
            return False
        # A rollback brings an older proof along, which does not say that it has run this time.
        return not any(
            one.proven_at is not None and one.proven_at >= self.at and self._is_in(spec)
            for one, spec in revisions.history(service)
        )

    def _is_in(self, spec: ServiceSpec) -> bool:
        return _keeps(self.before, self.after, _plain(spec))


def find(service: Service, number: int) -> AskedChange | None:
    """Return the change that has given revision `number` its tasks, or None if it is not kept."""
    asked, at = None, service.created_at
    for one, spec in revisions.history(service):
        if one.number != number:
            continue
        if asked is not None and spec.task_template != asked.task_template:
            return AskedChange(_plain(spec), _plain(asked), at)
        asked, at, number = spec, one.at, number - 1
    return AskedChange(None, _plain(asked), at) if asked is not None and not number else None


def _plain(spec: ServiceSpec) -> Any:
    return msgspec.to_builtins(revisions.comparable_task_spec(spec.task_template))


def _keeps(before: Any, after: Any, now: Any) -> bool:
    """Whether `now` has what was added from `before` to `after`, and lacks what was removed."""
    if after in (before, now) or not (before or after):
        return True
    if isinstance(after or before, dict):
        before, after, now = before or {}, after or {}, now or {}
        return all(_keeps(before.get(key), after.get(key), now.get(key)) for key in before | after)
    if isinstance(after or before, list | tuple):
        before, after, now = before or (), after or (), now or ()
        changed = [one for one in (*before, *after) if (one in before) != (one in after)]
        return all((one in now) == (one in after) for one in changed)
    return False
