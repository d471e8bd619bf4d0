"""Judges new tasks with which the pages of their front fail. Does no I/O.

A round asks the pages with the new tasks, and then the failed ones with the old tasks. Only a page
that works with the old tasks counts against the release.
"""

import itertools
from collections.abc import Sequence
from typing import NamedTuple

from common.probes import http_probe
from common.readiness_verdict import VerdictState
from manager.orchestrator import task_watch

# One round is not enough, because a database may have recovered between its two requests.
_ROUNDS_MIN = 3
# This limits the trial of a page that fails intermittently with the old tasks, too.
_UNDECIDED_S = 180.0
_PAUSE_MIN_S = 1.0
_PAUSE_MAX_S = 10.0


class FailedRound(NamedTuple):
    at: float
    # The page has returned this HTTP status with the new tasks.
    status: int
    is_regression: bool
    is_early: bool  # a boot, a job or another update that the page may need has yet to end


def judge(rounds: Sequence[FailedRound], monitor_s: float, *, holds_up_slots: bool) -> VerdictState:
    """Return FAILED to give the new tasks up, or UNVERIFIED if the old ones are no better."""
    has_old_worked = any(each.is_regression for each in rounds)
    if holds_up_slots and not has_old_worked and len(rounds) >= _ROUNDS_MIN:
        # A migration may have broken the old tasks. Then the page fails until all are replaced.
        return VerdictState.UNVERIFIED
    first = max((index for index, each in enumerate(rounds) if each.is_early), default=0)
    last = rounds[-1]
    streak = _streak(rounds[first:])
    lasted_s = last.at - streak[-1].at
    if last.is_regression:
        # No less time than without a trial, where the route is asked after the task was watched.
        watch_s = max(monitor_s, task_watch.STABLE.total_seconds())
        if lasted_s >= watch_s + http_probe.grace_s(last.status) and len(streak) >= _ROUNDS_MIN:
            return VerdictState.FAILED
    elif lasted_s >= http_probe.ERROR_S or last.at - rounds[first].at >= _UNDECIDED_S:
        return VerdictState.UNVERIFIED
    return VerdictState.WAITING


def pause_s(rounds: Sequence[FailedRound]) -> float:
    """Each round may cost visitors an error, so they get rarer while the old tasks work."""
    if not rounds[-1].is_regression:
        return _PAUSE_MIN_S
    lasted_s = rounds[-1].at - _streak(rounds)[-1].at
    return min(max(lasted_s / 2, _PAUSE_MIN_S), _PAUSE_MAX_S)


def _streak(rounds: Sequence[FailedRound]) -> list[FailedRound]:
    """Return the last rounds that have the same outcome, the newest first."""
    outcome = rounds[-1].is_regression
    return list(itertools.takewhile(lambda each: each.is_regression == outcome, reversed(rounds)))
