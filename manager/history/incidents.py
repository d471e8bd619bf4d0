"""Stores incidents for a week, and describes them. `incident_detector.py` finds them."""

import datetime as dt
from collections import defaultdict
from collections.abc import Sequence

from msgspec.structs import replace

from common.model.alert import Incident, IncidentKind
from common.model.service import Service
from manager.history import shortage_texts
from manager.specs.revisions import current_revision
from manager.store.store import Tx

AGE_MAX = dt.timedelta(days=7)
COUNT_MAX = 1000
FAILURES = (IncidentKind.TASK_FAILED, IncidentKind.OUT_OF_MEMORY)
# What happens again within this time is counted in the same incident, so a crash loop needs one.
_REPEAT, _REPEATED_FAILURE = dt.timedelta(minutes=1), dt.timedelta(minutes=30)

_TEXTS = {  # when it is over, and while it lasts
    IncidentKind.SILENT: ("was silent", "has been silent"),
    IncidentKind.SHUT_DOWN: ("was shut down", "has been shut down"),
    IncidentKind.NO_PATH: ("could not reach other nodes", "has not reached other nodes"),
    IncidentKind.NO_TASK: ("had no task", "has had no task"),
    IncidentKind.SERVER_ERRORS: ("gave status 5xx", "has given status 5xx"),
    IncidentKind.NO_ANSWER: ("failed its visitors", "has failed its visitors"),
    IncidentKind.NO_LEADER: ("had no quorum", ""),
    IncidentKind.REBOOT: ("rebooted", ""),
    IncidentKind.TASK_FAILED: ("had a task fail", ""),
    IncidentKind.OUT_OF_MEMORY: ("ran out of memory", ""),
}


def record(tx: Tx, new: Incident) -> None:
    """Store that `new` has begun or ended."""
    same = (one for one in tx.find(Incident, subject=new.subject) if one.kind is new.kind)
    last = max(same, key=lambda one: (one.end is None, one.start), default=None)
    if last is not None and last.end is None:
        new = replace(last, end=new.end and max(new.end, last.start))
    elif last is not None and last.end is not None and _repeats(tx, new, last.end):
        pause_s = last.pause_s + max((new.start - last.end).total_seconds(), 0)
        new = replace(last, end=new.end, count=last.count + 1, pause_s=pause_s, detail=new.detail)
    tx.put(new)


def _repeats(tx: Tx, new: Incident, last_end: dt.datetime) -> bool:
    if new.kind not in FAILURES:
        return new.start - last_end < _REPEAT
    service = tx.get(Service, new.subject)
    has_changed = service is not None and current_revision(service).at > last_end
    return abs(new.start - last_end) < _REPEATED_FAILURE and not has_changed


def prune(tx: Tx, now: dt.datetime) -> None:
    """Delete old incidents. If too many are left, the stack or node with the most loses some."""
    groups = defaultdict[str, list[Incident]](list)
    for one in sorted(tx.all(Incident), key=lambda one: (one.end or now, one.id)):
        if is_recent(one, now):
            groups[one.stack or one.subject].append(one)
        else:
            tx.delete(Incident, one.id)
    for _ in range(sum(map(len, groups.values())) - COUNT_MAX):
        tx.delete(Incident, max(groups.values(), key=len).pop(0).id)


def without_duplicates(incidents: Sequence[Incident]) -> list[Incident]:
    """Leave out the ends of tasks for lack of memory, if their nodes have reported the kills.

    Both are stored, because only the ends show a crash loop.
    """
    kills = [kill for kill in incidents if kill.shortage and kill.shortage.kind.is_of_memory]

    def is_reported(ends: Incident) -> bool:
        reported = sum(kill.count for kill in kills if _is_at_same_time(kill, ends))
        return ends.kind is IncidentKind.OUT_OF_MEMORY and reported >= ends.count

    return [incident for incident in incidents if not is_reported(incident)]


def _is_at_same_time(first: Incident, second: Incident) -> bool:
    if first.subject != second.subject or first.end is None or second.end is None:
        return False
    return max(first.start, second.start) - min(first.end, second.end) < _REPEAT


def public_kind(incident: Incident) -> str:
    """Return the kind as the API shows it. All kills are `out-of-memory`, as before 0.6.0."""
    if incident.shortage is None:
        return incident.kind.value
    if incident.shortage.kind.is_of_memory:
        return IncidentKind.OUT_OF_MEMORY.value
    return incident.shortage.kind.value


def related_ids(incident: Incident) -> list[str]:
    """Return the ids of the node of a shortage, and of the service that has caused it."""
    grower = incident.shortage.grower if incident.shortage else None
    return [id for id in (incident.node_id, grower.service_id if grower else "") if id]


def is_recent(incident: Incident, now: dt.datetime) -> bool:
    return now - (incident.end or now) < AGE_MAX


def duration_s(incident: Incident, now: dt.datetime) -> int:
    """Return how long `incident` has lasted, without the pauses between its repeats."""
    if incident.kind in (*FAILURES, IncidentKind.REBOOT, IncidentKind.SHORTAGE):
        return 0
    whole_s = ((incident.end or now) - incident.start).total_seconds()
    return max(round(whole_s - incident.pause_s), 1)


def describe(incident: Incident, now: dt.datetime) -> str:
    """Return what follows the subject's name, such as "was silent for 5 s"."""
    if incident.shortage is not None:
        return shortage_texts.describe(incident, incident.shortage)
    text, span = _TEXTS[incident.kind][incident.end is None], _span(duration_s(incident, now))
    if incident.count > 1:
        text += f" {incident.count} times" + (span and f", for {span} in all")
    else:
        text += span and f" for {span}"
    return text + (incident.detail and f": {incident.detail}")


def _span(seconds: int) -> str:
    if seconds < 180:
        return f"{seconds} s" if seconds else ""
    return f"{seconds // 60} min" if seconds < 3 * 3600 else f"{seconds // 3600} h"
