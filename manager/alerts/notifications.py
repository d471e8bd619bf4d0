"""Decides which errors have lasted, which have ended, and how to say so. Does no I/O."""

import re
import textwrap
import zlib
from collections.abc import Iterable, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from common import trial_cluster
from common.model.alert import NotifiedError
from common.model.remedy import Remedy, split_alternatives
from common.protocol.problem import Problem
from common.reason_codes import Reason

ALERT_AFTER_S = 60.0  # shorter errors are part of each deployment or reboot
QUIET_S = 180.0  # an error that returns within this time has not ended
TOLD_MAX = 200  # so many are stored, in one entry of the Raft log; a new leader repeats the others
LINES_MAX, LINE_MAX = 8, 200  # Discord refuses more than 2,000 characters
_SINGLE_ENDS_MAX = 3


class Notification(msgspec.Struct, frozen=True):
    """The lines of a message, and what its receiver knows afterwards."""

    lines: tuple[str, ...]
    told: tuple[NotifiedError, ...]
    errors: dict[NotifiedError, Problem]  # those in `lines`


class _TrackedError(msgspec.Struct):
    last: float
    total_s: float = 0.0


def _is_urgent(problem: Problem) -> bool:
    # The expiry of a client certificate never becomes an error: only its holder is locked out.
    # Nor does a volume that may have lost its data: that may be intended.
    return (
        problem.severity == "error"
        or problem.kind in ("access", "backup")
        or problem.reason_code in (Reason.MEMORY_LEAK, Reason.MEMBER_LOST)
    )


def _key(problem: Problem) -> NotifiedError:
    pattern = zlib.crc32(re.sub(r"\d+", "0", problem.text).encode(errors="replace"))
    return NotifiedError(kind=problem.kind, name=problem.name, pattern=f"{pattern:x}")


def _subject(key: NotifiedError) -> NotifiedError:
    """Return the key for any error of the same service or node, whose text may keep changing."""
    return NotifiedError(kind=key.kind, name=key.name, pattern="")


class ErrorTracker:
    """The errors that this leader has seen lately, and for how long."""

    def __init__(self, now: float, told: Iterable[NotifiedError]) -> None:
        """`told` has the errors that an earlier leader has seen."""
        self._now = now
        self._well_from = now + ALERT_AFTER_S
        self._present: dict[NotifiedError, Problem] = {}
        self._seen = {
            key: _TrackedError(now, ALERT_AFTER_S) for one in told for key in (one, _subject(one))
        }

    def record_problems(self, problems: Iterable[Problem], now: float) -> None:
        self._present = {_key(one): one for one in problems if _is_urgent(one)}
        summaries = {one.caused_by: one.summary for one in self._present.values() if one.summary}
        for key, problem in self._present.items():
            # Each problem gets the summary, because any of them may trigger the next notification.
            if summary := summaries.get(problem.caused_by):
                self._present[key] = replace(problem, summary=summary)
        for key in {*self._present, *map(_subject, self._present)}:
            if (seen := self._seen.get(key)) is None:
                self._seen[key] = _TrackedError(now)
                continue
            # An error that comes and goes adds up, too, but not the time between.
            seen.total_s += now - self._now
            seen.last = now
        self._seen = {key: seen for key, seen in self._seen.items() if now - seen.last < QUIET_S}
        self._now = now
        errors = (key for key, one in self._present.items() if one.severity == "error")
        if any(self._has_lasted(_subject(key)) for key in errors):
            self._well_from = now + QUIET_S

    def record_failed_diagnosis(self, now: float) -> None:
        """Note that the diagnosis has failed. That is an error, and no other one ends meanwhile."""
        for seen in self._seen.values():
            seen.last += now - self._now
        text = f"the leader cannot look for errors; see its log: {trial_cluster.own_log_command()}"
        blind = Problem(severity="error", kind="cluster", name="alerts", text=text)
        self.record_problems([blind], now)

    def _has_lasted(self, key: NotifiedError) -> bool:
        return key in self._seen and self._seen[key].total_s >= ALERT_AFTER_S

    @property
    def is_healthy(self) -> bool:
        """Whether each error that has lasted has ended. A new leader cannot know that at once."""
        return self._now >= self._well_from

    def build_notification(
        self, told: Sequence[NotifiedError], missed: Mapping[NotifiedError, Problem] | None = None
    ) -> Notification:
        """Return what is new to a receiver that has heard of `told`.

        `missed` has the errors that could not be delivered. They are told even if they have ended.
        """
        known, heard = set(map(_subject, told)), set(told)
        new = {
            key: problem
            for key, problem in self._present.items()
            if key not in heard
            and self._has_lasted(key if _subject(key) in known else _subject(key))
        }
        # A summary also tells of the errors that have begun a little later.
        causes = {problem.caused_by for problem in new.values() if problem.summary}
        new |= {
            key: problem
            for key, problem in self._present.items()
            if problem.caused_by in causes and key not in heard
        }
        new |= {key: one for key, one in (missed or {}).items() if key not in new}
        keys = (*told, *new)
        # Lines have no kind, and a service often has the name of its volume.
        troubled = {key.name for key in keys if _subject(key) in self._seen}
        ended = dict.fromkeys(key.name for key in keys if key.name not in troubled)
        # An entry stays as long as it is the only one that could tell of its subject's end.
        current = {_subject(key) for key in keys if key in self._seen}
        kept = (
            key
            for key in keys
            if key in self._seen or (_subject(key) in self._seen and _subject(key) not in current)
        )
        shown: dict[str | NotifiedError, Problem] = {}
        for key, problem in new.items():
            shown.setdefault(problem.caused_by if problem.summary else key, problem)
        lines = [line for problem in shown.values() for line in _lines(problem.summary or problem)]
        lines += _end_lines(list(ended))
        return Notification(tuple(lines), tuple(kept), new)


def _end_lines(names: Sequence[str]) -> list[str]:
    """Many names share a line, as after the return of a machine."""
    rest = f"had no error for {QUIET_S / 60:g} minutes"
    if len(names) > _SINGLE_ENDS_MAX:
        width = LINE_MAX - len(f"ended:  have {rest}")
        rows = textwrap.wrap(", ".join(names), width, break_on_hyphens=False)
        names = [row.removesuffix(",") for row in rows]
    return [f"ended: {row} {'have' if ',' in row else 'has'} {rest}" for row in names]


def _lines(problem: Problem) -> list[str]:
    lines = [f"{problem.severity} {problem.name}: {problem.text}"]
    lines += (f"  {effect}" for effect in problem.effects)
    if problem.reason_code == Reason.BAD_RELEASE:
        lines.append(f"  {problem.remedy}")
    ways = split_alternatives(Remedy(problem.remedy_parts))
    return lines + [f"  {way!s}" for way in ways if _recovers_node(way)]


def _recovers_node(way: Remedy) -> bool:
    """Such a remedy is in the alert, because the site is down until somebody decides on it."""
    return any(part.command[1:3] == ("node", "recover") for part in way.parts)


def format_message(sender: str, lines: Sequence[str]) -> str:
    """Return the text for `lines`. It leaves out the reasons, which can quote a task's log."""
    shown = [_line(line) for line in lines[:LINES_MAX]]
    if len(lines) > LINES_MAX:
        shown.append(f"… and {len(lines) - LINES_MAX} more")
    if any(line.startswith(("error", "warning")) for line in lines):
        shown.append("For reasons and remedies, run: shoal why")
    return "\n".join([_line(f"Shoal on {sender}"), *shown])


def _line(text: str) -> str:
    plain = "".join(letter if letter.isprintable() else " " for letter in text[: LINE_MAX + 1])
    return plain if len(plain) <= LINE_MAX else f"{plain[: LINE_MAX - 1]}…"
