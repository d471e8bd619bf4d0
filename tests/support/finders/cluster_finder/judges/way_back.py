"""A rollback goes to a spec that has worked. Replicas that an update has not reached keep one."""

import itertools
import math
from collections.abc import Iterator

from tests.support.finders.cluster_finder.history import NEVER, Command, History, Run, Spec, StepEnd
from tests.support.finders.cluster_finder.judges.expectations import (
    Finding,
    has_local_data,
    has_served,
    has_worked,
    is_stopped,
    possible_replicas,
)

SERVICE_RETURNS = "way back: a service returns to a release that has never worked"
STACK_RETURNS = "way back: a stack returns to a release that has never worked"
SPREADS = "way back: a release that has never worked gets replicas that its update has not reached"
REPEATS = "way back: `stack env` repeats a release that was rolled back"
KINDS = (SERVICE_RETURNS, STACK_RETURNS, SPREADS, REPEATS)
_SHORT_RUN_S = 60  # a restarted task that ends so soon is in a crash loop
_REFILL_S = 25  # a replica that has ended may need so long to serve again


def findings(history: History) -> Iterator[Finding]:
    for spec in history.servers(history.ends[-1].at_s):
        yield from _returns(history, spec.service)
    for end in history.ends:
        for spec in history.servers(end.at_s):
            yield from _spread(history, spec, end)


def _returns(history: History, service: str) -> Iterator[Finding]:
    left_s: dict[str, float] = {}  # when each release has last been replaced
    undone = ""  # the release that the last change has rolled back
    for old, new in itertools.pairwise(history.specs_of(service)):
        if old.release == new.release:
            continue
        at_s = new.since_s
        commands = history.commands_for(service, left_s.get(new.release, 0), at_s)
        got_s = max(left_s.values(), default=0)  # when it has got `old.release`
        left_s[old.release] = at_s
        if any(_asks(history, command, new, left_s) for command in commands):
            undone = ""
            continue
        recent = history.commands_for(service, at_s - 1, at_s)
        is_named = any("--to" in command.request.options for command in recent)
        is_ordered = any("service rollback" in one.line for one in recent)
        is_undo = is_ordered and new.release == undone
        undone = old.release
        if is_named or is_undo or has_worked(history, service, new.release, at_s):
            continue
        # After a removal, the next release is a first one.
        removals = (when_s for name, when_s in history.removals if name == service)
        removed_s = max((when_s for when_s in removals if when_s < at_s), default=0)
        served = {r.release for r in history.runs_of(service) if r.serves_within(removed_s, at_s)}
        # If only the spec that it leaves has worked, the previous one is next.
        runs = (run for run in history.runs_of(service) if run.release == old.release)
        if is_ordered and not any(run.serves_within(removed_s, got_s) for run in runs):
            served.discard(old.release)
        if served:
            is_stack = any(one.request.command.startswith("stack") for one in recent)
            kind = STACK_RETURNS if is_stack and "rollback" not in new.status else SERVICE_RETURNS
            if recent and recent[-1].request.command.startswith("stack env"):
                kind = REPEATS
            if kind == SERVICE_RETURNS and _has_kept_visitors(history, new):
                continue
            yield Finding(kind, at_s, f"{service} goes from {old.release} to {new.release}")


def _has_kept_visitors(history: History, spec: Spec) -> bool:
    """Whether the release answers with errors, but had the visitors as long as it was healthy.

    A route keeps it from them only while an old task passes, so not after `stop-first`.
    """
    runs = history.runs_of(spec.service)
    return "500" in spec.release and any(
        not any(other.serves_within(run.up_s, min(run.signal_s, spec.since_s)) for other in runs)
        for run in runs
        if run.release == spec.release and run.up_s <= spec.since_s
    )


def _asks(history: History, command: Command, spec: Spec, left_s: dict[str, float]) -> bool:
    """Whether `command` asks for the release, and has not yet got it."""
    is_new = command.began_s >= left_s.get(spec.release, 0) - 1
    return is_new and spec.release in command.releases_of(spec.service)


def _spread(history: History, spec: Spec, end: StepEnd) -> Iterator[Finding]:
    service = spec.service
    if has_worked(history, service, spec.release, end.at_s) or not _keeps_old_release(
        history, spec
    ):
        return
    if is_stopped(history, service, end.at_s) or not has_served(history, service, spec.since_s):
        return
    runs = [run for run in history.runs_of(service) if run.started_s <= end.at_s]
    if any(run.is_sound and end.at_s - _REFILL_S < run.ended_s <= end.at_s for run in runs):
        return
    sound = [run for run in runs if (run.is_sound or run.up_s < NEVER) and run.runs_at(end.at_s)]
    least = min(possible_replicas(history, spec, end), _old_replicas(history, spec))
    least -= _may_take(history, spec, end) + len(_crashing_slots(runs))
    if len(sound) < least:
        text = f"{len(sound)} replicas of {service} work beside {spec.release}, not {least}"
        yield Finding(SPREADS, end.at_s, text)


def _crashing_slots(runs: list[Run]) -> set[str]:
    """Return the slots that an update may take for its fix, as they have crashed twice in a row."""
    sound = sorted((run for run in runs if run.is_sound), key=lambda run: run.slot)
    return {
        last.slot
        for first, last in itertools.pairwise(sound)
        if first.slot == last.slot and first.signal_s == last.signal_s == NEVER
        if last.ended_s - last.started_s < _SHORT_RUN_S
    }


def _keeps_old_release(history: History, spec: Spec) -> bool:
    """Whether nothing has told Shoal to run the present release in all slots."""
    specs = [one for one in history.specs_of(spec.service) if one.since_s <= spec.since_s]
    worked = [one for one in specs if has_worked(history, one.service, one.release, spec.since_s)]
    since = specs[specs.index(worked[-1]) :] if worked else specs
    if any(one.replicas == 0 or "rollback" in one.status for one in since[1:] or since):
        return False
    if any(is_stopped(history, spec.service, one.since_s) for one in since[1:]):
        return False
    commands = history.commands_for(spec.service, since[0].since_s, spec.since_s)
    if any(one.request.command in ("stack rm", "service rollback") for one in commands):
        return False
    # A constraint that no node meets switches a global service off.
    is_switched_off = spec.replicas is None and any("typo" in str(one.constraints) for one in since)
    is_reckless = spec.failure_action == "continue" or spec.parallelism == 0
    return not is_switched_off and not is_reckless and "500" not in spec.release


def _may_take(history: History, spec: Spec, end: StepEnd) -> float:
    """Return how many replicas the update itself may have stopped."""
    runs = (run for run in history.runs_of(spec.service) if run.started_s <= end.at_s)
    if all(run.is_sound for run in runs):
        return 0
    if has_local_data(spec) or spec.has_shared_files:
        return math.inf  # all replicas that have the files on which it has started
    stops_first = spec.order != "start-first" or spec.is_one_per_node or spec.is_sidecar
    # An attempt on a node that is lost holds up nothing, so the update makes another one.
    faults = history.faults_within(history.first_asked_s(spec), end.at_s)
    hit = {run.machine for run in history.runs_of(spec.service) if run.release == spec.release}
    return spec.parallelism + sum(fault.target in hit for fault in faults) if stops_first else 0


def _old_replicas(history: History, spec: Spec) -> float:
    """Replicas that come with a release, and not by scaling, have only that release."""
    specs = [one for one in history.specs_of(spec.service) if one.since_s <= spec.since_s]
    counts = (
        old.replicas or 0
        for old, new in itertools.pairwise(specs)
        if old.release != new.release and (old.replicas or 0) < (new.replicas or 0)
        if not has_worked(history, spec.service, new.release, spec.since_s)
    )
    return min(counts, default=math.inf)
