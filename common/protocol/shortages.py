"""The message in which a node says what a lack of memory or disk space has cost, or soon will."""

import datetime as dt

import msgspec

from common.model.alert import Shortage

ENTRIES_MAX = 64  # of each list in a report


class CountedShortage(msgspec.Struct, frozen=True, kw_only=True):
    """A shortage that has struck the same victim `count` times in a row."""

    id: str  # leads to that of its incident, so that a repeated report changes nothing
    first_at: dt.datetime
    count: int
    latest: Shortage


class Growth(msgspec.Struct, frozen=True, kw_only=True):
    """The memory of a task has risen steadily from `before` to `now` bytes in `span_s` seconds."""

    task_id: str
    before: int
    now: int
    span_s: int


class ShortageReport(msgspec.Struct, frozen=True, kw_only=True, tag="shortages"):
    """Replaces the node's earlier report. Its times are by the node's clock."""

    sent_at: dt.datetime
    shortages: tuple[CountedShortage, ...] = ()
    growth: tuple[Growth, ...] = ()
