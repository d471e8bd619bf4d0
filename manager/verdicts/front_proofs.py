"""Decides when the probes through a front have shown something about the new tasks. Does no I/O.

An answer says nothing about a new task unless that task has got the request.
"""

import enum
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from http import HTTPStatus
from typing import NamedTuple

from common.model.extension_labels import ROUTE_CHECK
from common.model.service import Service
from common.model.task import Task
from manager.orchestrator.front_trials import Trial
from manager.orchestrator.reconcile_state import should_run
from manager.routes.status import RouteStatus
from manager.store.view import View
from manager.verdicts import fronts

# With this many probes for each task, less than 2% of the rounds miss the new task entirely.
_PROOFS_PER_TASK = 4
_PROOFS_MAX = 64
# So many are added while other tasks answer in place of a new one. A slow page gets no more.
_SPARE_PROBES = 4


class Step(enum.Enum):
    END = enum.auto()
    PROBE = enum.auto()
    RECONNECT = enum.auto()  # let the fronts close their kept connections, and then probe


class Proof:
    """The probes of one round, while the old tasks of `trials` are on standby."""

    def __init__(self, trials: Collection[Trial], slots: int) -> None:
        self.reached: set[str] = set()  # ids of new tasks
        self._old_ids = {trial.old.id for trial in trials}
        self._new = {trial.new.id: trial.new for trial in trials}
        self._needed = proofs_needed(slots)
        self._probes = 0
        self._is_diverted = False  # the last probe went to a task on standby
        self._has_fault = False  # it has failed, and not only with such a task
        self._can_reconnect = True

    def note(self, receivers: Collection[Task], *, has_failed: bool, is_late: bool) -> Step:
        """Count a probe of all pages, and return what comes next."""
        self._probes += 1
        ids = {task.id for task in receivers}
        new_ids = ids & self._new.keys()
        self._is_diverted = not self._old_ids.isdisjoint(ids)
        self._has_fault = has_failed and (bool(new_ids) or not self._is_diverted)
        if self._has_fault or not self._is_diverted:
            self.reached |= new_ids
        if self._has_fault:
            return Step.END
        limit = _SPARE_PROBES + (0 if is_late else 2 * self._needed)
        if self._probes <= limit and (self._is_diverted or self._misses_new_task(receivers)):
            return Step.RECONNECT if self._can_reconnect or self._is_diverted else Step.PROBE
        return Step.END if is_late or self._probes >= self._needed else Step.PROBE

    def note_closing(self, *, has_closed: bool) -> Step:
        self._can_reconnect = has_closed
        return Step.END if self._is_diverted and not has_closed else Step.PROBE

    def missed(self) -> list[Task]:
        """Return the new tasks about which the round says nothing. A fault counts against all."""
        unreached = [task for id, task in self._new.items() if id not in self.reached]
        return [] if self._has_fault else unreached

    def _misses_new_task(self, receivers: Iterable[Task]) -> bool:
        """Whether another replica has answered, and the new one has yet to."""
        asked = {task.service_id for task in receivers}
        return any(task.service_id in asked for task in self.missed())


class Receivers(NamedTuple):
    """Whose tasks were seen to get a probe."""

    has_old: bool
    has_release: bool
    is_complete: bool  # all nodes of the fronts have told it


class OldProof:
    """The probes of some pages in one round, while the new tasks of the trials are on standby.

    With `is_shared`, the release still gets requests: a replica that it has added, or whose old
    task is gone, is in no trial. Then an answer, good or bad, says something about the old tasks
    only if they alone were seen to get the request.
    """

    def __init__(self, slots: int, *, is_shared: bool) -> None:
        self._is_shared = is_shared
        self._probes_left = proofs_needed(slots)
        self._failed: Sequence[RouteStatus] = ()
        self._has_passed = False

    def note(self, failed: Sequence[RouteStatus], seen: Receivers, *, is_late: bool) -> Step:
        """Count a probe, and return what comes next."""
        self._probes_left -= 1
        self._failed = failed or self._failed
        # A task that refuses is never seen. An old one may be, with somebody else's probe.
        is_refused = any(page.status == HTTPStatus.BAD_GATEWAY for page in failed)
        can_tell = self._is_shared and seen.is_complete
        may_be_release = seen.has_release or (can_tell and is_refused)
        if not may_be_release and (seen.has_old or not can_tell):
            self._has_passed = not failed
            if failed:
                return Step.END
        # A release that hangs uses up the time, which must not cost the old tasks their turn.
        is_turn_due = may_be_release and not self._has_passed
        if not self._probes_left or (is_late and not is_turn_due):
            return Step.END
        return Step.RECONNECT if seen.has_release else Step.PROBE

    def failed_pages(self) -> list[RouteStatus]:
        """Return the pages that fail. Without a good answer of an old task, each error counts."""
        return [] if self._has_passed else list(self._failed)


def proofs_needed(slots: int) -> int:
    """Return how many good answers it takes, since a virtual IP chooses a task at random."""
    return 1 if slots == 1 else min(slots * _PROOFS_PER_TASK, _PROOFS_MAX)


def describe_gap(view: View, task: Task, *, is_seen: bool) -> str:
    """Say why nothing shows that `task` has answered a probe."""
    service = view.get(Service, task.service_id)
    routed = fronts.routed_dependents(view, service) if service else []
    names = ", ".join(sorted(front.spec.name for front in routed))
    if not is_seen:
        return f"a node of {names} could not tell which task got the request"
    return (
        f"no request through {names} was seen to reach a new task; the label {ROUTE_CHECK} "
        "chooses the page"
    )


def gap_warnings(view: View, names: Iterable[str], gaps: Mapping[str, str]) -> Iterator[str]:
    """Name the services whose trials have all ended with a gap. See `RouteMonitor.front_gaps`."""
    for service in (each for name in names for each in view.find(Service, name=name)):
        reasons = [
            gaps[task.id]
            for task in view.find(Task, service_id=service.id)
            if task.id in gaps and should_run(task) and task.spec_version == service.spec_version
        ]
        if reasons and all(reasons):
            yield (
                f"the release of {service.spec.name} was not checked before its old tasks "
                f"stopped, because {reasons[0]}"
            )
