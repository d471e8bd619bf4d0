"""Each wait names what ends it. When the faults are over, the asked state is reached."""

from collections.abc import Iterator

from tests.support.finders.cluster_finder.history import History, Spec, StepEnd
from tests.support.finders.cluster_finder.judges.expectations import (
    Finding,
    is_disturbed,
    is_sound,
    is_stopped,
    possible_replicas,
)
from tests.support.scenarios.player import INTERRUPTED, PATIENCE_S

MISSING = "progress: a service with a good release lacks replicas"
UNFINISHED = "progress: a good release does not reach all replicas"
ENDLESS = "progress: a command does not end"
UNEXPLAINED = "progress: `why` does not name a service that is down"
WAKE_UP = "progress: the leader overlooks work"
KINDS = (MISSING, UNFINISHED, ENDLESS, UNEXPLAINED, WAKE_UP)
_CALM_S = 150  # of a command's time, so much has to be without faults and other commands


def findings(history: History) -> Iterator[Finding]:
    for end in history.ends:
        for spec in history.servers(end.at_s):
            if is_sound(spec) and not is_stopped(history, spec.service, end.at_s):
                yield from _of_service(history, spec, end)
    for command in history.commands:
        if command.exit_code == INTERRUPTED and command.ended_s - command.began_s >= PATIENCE_S - 1:
            since_s = command.ended_s - _CALM_S
            is_alone = history.commands_within(since_s, command.ended_s) == [command]
            if is_alone and not history.faults_within(since_s, command.ended_s):
                yield Finding(ENDLESS, command.ended_s, f"{command} still runs")
    yield from _of_why(history, history.ends[-1])
    yield from (Finding(WAKE_UP, at_s, text) for text, at_s in history.missed_wake_ups.items())


def _of_service(history: History, spec: Spec, end: StepEnd) -> Iterator[Finding]:
    runs = [run for run in history.runs_of(spec.service) if run.runs_at(end.at_s)]
    if end is not history.ends[-1] and not _has_had_time(history, spec, end):
        return
    if any(run.up_s > end.at_s for run in runs if run.is_sound) or spec.is_sidecar:
        return
    # A fault of a new task fails an update, which then waits for its user.
    if "paused" in spec.status and _was_disturbed(history, spec):
        return
    # A front serves only as long as its app does.
    working = [run for run in runs if run.serves_at(end.at_s) or run.release == "nginx:1"]
    possible = possible_replicas(history, spec, end)
    if len(working) < possible:
        text = f"{len(working)} of {possible} replicas of {spec.service} serve"
        yield Finding(MISSING, end.at_s, f"{text}; its update is {spec.status or 'none'}")
    elif possible >= len(runs) > 0 and end is history.ends[-1] and "paused" not in spec.status:
        waits_for_room = spec.order == "start-first" and spec.is_one_per_node
        if any(run.release != spec.release for run in runs) and not waits_for_room:
            text = f"{spec.service} has {spec.release}, and its update is {spec.status or 'none'}"
            yield Finding(UNFINISHED, end.at_s, f"{text}: {spec.message}")


def _has_had_time(history: History, spec: Spec, end: StepEnd) -> bool:
    """Whether the service has been left alone for long enough to pull and boot."""
    since_s = end.at_s - 40
    is_changed = any(since_s < one.since_s <= end.at_s for one in history.specs_of(spec.service))
    has_begun = any(since_s < one.began_s <= end.at_s for one in history.commands)
    is_waited_for = any(
        one.request.command == "stack start" and one.exit_code == 1 and one.began_s >= end.began_s
        for one in history.commands_for(spec.service, end.began_s, end.at_s)
    )
    is_calm = not history.faults_within(since_s, end.at_s)
    return is_calm and (is_waited_for or not (is_changed or has_begun))


def _was_disturbed(history: History, spec: Spec) -> bool:
    began = (one for one in history.specs_of(spec.service) if one.release == spec.release)
    return is_disturbed(history, next(began).since_s, spec.since_s)


def _of_why(history: History, end: StepEnd) -> Iterator[Finding]:
    if not history.why:
        return
    for spec in history.servers(end.at_s):
        runs = history.runs_of(spec.service)
        has_run = any(run.up_s <= end.at_s and run.ended_s > end.began_s for run in runs)
        is_wanted = spec.replicas and not is_stopped(history, spec.service, end.at_s)
        is_pulling = "big" in spec.release and spec.since_s > end.began_s
        if is_wanted and not has_run and not is_pulling and spec.service not in history.why:
            yield Finding(UNEXPLAINED, end.at_s, f"{spec.service}; it says: {history.why.strip()}")
