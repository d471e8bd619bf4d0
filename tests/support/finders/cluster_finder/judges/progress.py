"""Each wait names what ends it. When the faults are over, the asked state is reached."""

import re
from collections.abc import Iterator

from tests.support.finders.cluster_finder.history import (
    Command,
    History,
    Run,
    Spec,
    StepEnd,
    listed,
)
from tests.support.finders.cluster_finder.judges.expectations import (
    AFTERMATH_S,
    Finding,
    is_all_well,
    is_disturbed,
    is_sound,
    is_sound_release,
    is_stopped,
    possible_replicas,
    suitable_nodes,
)
from tests.support.finders.cluster_finder.requests import Request
from tests.support.finders.cluster_finder.shapes import STACK
from tests.support.scenarios.player import INTERRUPTED, PATIENCE_S

MISSING = "progress: a service with a good release lacks replicas"
UNFINISHED = "progress: a good release does not reach all replicas"
ENDLESS = "progress: a command does not end"
UNEXPLAINED = "progress: `why` does not name a service that is down"
WAKE_UP = "progress: a control loop overlooks work"  # the loop's name follows
FAILS = "progress: a good command fails on a calm cluster"
HIGH_SLOT = "progress: scaling down keeps a higher slot instead of a lower one"
KINDS = (MISSING, UNFINISHED, ENDLESS, UNEXPLAINED, WAKE_UP, FAILS, HIGH_SLOT)
# Others may find nothing to do, or nothing to go back to.
_ALWAYS_POSSIBLE = (
    *(f"stack {verb}" for verb in ("deploy", "stop", "start", "restart", "rm", "env set")),
    *(f"service {verb}" for verb in ("update", "scale", "refresh")),
    *(f"node {verb}" for verb in ("activate", "update")),
)
_STORING = ("stack deploy", "stack env set", "stack env unset", "stack rollback")
_CALM_S = 150  # of a command's time, so much has to be without faults and other commands


def findings(history: History) -> Iterator[Finding]:
    for end in history.ends:
        for spec in history.servers(end.at_s):
            if is_sound(spec) and not is_stopped(history, spec.service, end.at_s):
                yield from _of_service(history, spec, end)
    for command in history.commands:
        if command.exit_code not in (0, INTERRUPTED) and _has_to_succeed(history, command):
            yield Finding(FAILS, command.ended_s, f"{command}: {command.output.strip()}")
        if command.exit_code == INTERRUPTED and command.ended_s - command.began_s >= PATIENCE_S - 1:
            since_s = command.ended_s - _CALM_S
            is_alone = history.commands_within(since_s, command.ended_s) == [command]
            if is_alone and not history.faults_within(since_s, command.ended_s):
                yield Finding(ENDLESS, command.ended_s, f"{command} still runs")
    yield from _of_slots(history, history.ends[-1])
    yield from _of_why(history, history.ends[-1])
    for text, at_s in history.missed_wake_ups.items():
        yield Finding(f"{WAKE_UP}: {text.split()[0]}", at_s, text)


def _has_to_succeed(history: History, command: Command) -> bool:
    request = command.request
    before = history.end_before(command.began_s)
    end = history.ends[history.step_at(command.ended_s)]
    if request.command not in _ALWAYS_POSSIBLE or command.is_restricted or command.asks_too_much:
        return False
    if history.commands_within(end.began_s, end.at_s) != [command]:
        return False
    if history.faults_within(end.began_s - AFTERMATH_S, end.at_s):
        return False
    if "ci has stored it" in command.output:
        return False  # it would replace another user's value; the project finder judges that
    if request.command == "stack env set" and "so its limits apply" in command.output:
        return not _may_have_file_of_role(history, command.began_s)  # it has its author's rights
    if any(history.spec(service, before.at_s) is None for service in request.releases):
        return False  # nothing shows yet whether that service fits
    if _awaits_failed_migration(history, command):
        return False
    named = [spec for spec in history.servers(before.at_s) if request.names(spec.service)]
    specs = [spec for spec in history.specs if end.began_s <= spec.since_s <= end.at_s]
    is_good = all(map(is_sound, specs)) and all(map(is_sound_release, request.releases.values()))
    is_limited = any(spec.is_one_per_node for spec in named)
    if request.command == "service scale":
        is_limited |= any(spec.has_volume or spec.replicas is None for spec in named)
    has_nodes = all(suitable_nodes(spec, before) for spec in named)
    return bool(named) and is_good and has_nodes and not is_limited and is_all_well(history, before)


def _may_have_file_of_role(history: History, at_s: float) -> bool:
    """Whether the role may have stored the compose file, and no admin has replaced it for good."""
    earlier = history.commands_within(0, at_s)
    stores = [one for one in earlier if one.is_restricted and _may_store_file(history, one)]
    replaced_s = max((one.began_s for one in earlier if _replaces_file(one)), default=0)
    since = history.commands_within(replaced_s, at_s)
    return bool(stores) and any(one in stores or _may_go_back(one) for one in since)


def _may_store_file(history: History, command: Command) -> bool:
    """A deployment that fails stores it too, but one that is refused gets no number."""
    has_number = re.search(r"[Dd]eployment \d", command.output)
    is_unclear = is_disturbed(history, command.began_s, command.ended_s)
    is_refused = command.exit_code == 1 and not has_number and not is_unclear
    return command.request.command in _STORING and not is_refused


def _replaces_file(command: Command) -> bool:
    """Whether an admin has surely deployed the whole stack from a checkout."""
    is_whole = command.request.command == "stack deploy" and bool(command.request.stack)
    return is_whole and command.has_waited and not command.is_restricted


def _may_go_back(command: Command) -> bool:
    may_undo = "--rollback-on-failure" in command.request.options and not command.has_waited
    return may_undo or command.request.command == "stack rollback"


def _awaits_failed_migration(history: History, command: Command) -> bool:
    """Whether it brings new code, which must not start before a job that is still broken."""
    request = command.request
    before = history.end_before(command.began_s)
    needed = {
        name
        for spec in history.servers(before.at_s)
        if _brings_code(request, spec)
        for name in before.needs.get(spec.service, ())
    }
    kept = (history.spec(name, before.at_s) for name in needed - request.releases.keys())
    broken = [spec.service for spec in kept if spec and spec.is_job and not is_sound(spec)]
    if request.command == "stack env set":  # it repeats the failed deployment
        return any(f"failed: {job}:" in command.output for job in broken)
    keys = (job.partition("_")[2] for job in broken)
    return any(f"waits for service {key} (completed)" in command.output for key in keys)


def _brings_code(request: Request, spec: Spec) -> bool:
    has_release = request.releases.get(spec.service, spec.release) != spec.release
    has_variable = request.command == "stack env set" or "--env-add" in request.options
    return request.names(spec.service) and (has_release or has_variable)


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
    # Healthy old tasks keep their room, even if their pages are errors. Data ties it to their node.
    has_spare_node = bool(suitable_nodes(spec, end) - {run.machine for run in runs})
    if spec.may_lack_room:
        old = [run for run in runs if "500" in run.release and run.release != spec.release]
        working += [
            run for run in old if not has_spare_node or _hands_on_volume(history, run, spec)
        ]
    possible = possible_replicas(history, spec, end)
    if len(working) < possible:
        text = f"{len(working)} of {possible} replicas of {spec.service} serve"
        yield Finding(MISSING, end.at_s, f"{text}; its update is {spec.status or 'none'}")
    elif possible >= len(runs) > 0 and end is history.ends[-1] and "paused" not in spec.status:
        is_stuck = spec.status in ("updating", "rollback_started") and spec.since_s < end.began_s
        is_behind = any(run.release != spec.release for run in runs)
        if (is_stuck or is_behind) and not _may_wait_for_room(history, spec, end):
            text = f"{spec.service} has {spec.release}, and its update is {spec.status or 'none'}"
            yield Finding(UNFINISHED, end.at_s, f"{text}: {spec.message}")


def _hands_on_volume(history: History, run: Run, spec: Spec) -> bool:
    """Whether a task of `spec` needs a volume that `run` has. Only a stack keeps an image's."""
    earlier = (one for one in history.specs_of(run.service) if one.release == run.release)
    has_named = any(set(one.volumes) & set(spec.volumes) for one in earlier)
    has_anonymous = run.release.startswith("wiki:") and spec.release.startswith("wiki:")
    return has_named or (has_anonymous and spec.service.startswith(f"{STACK}_"))


def _may_wait_for_room(history: History, spec: Spec, end: StepEnd) -> bool:
    """An update follows those of its dependencies, so it also waits for their room."""
    needed = (history.spec(name, end.at_s) for name in end.needs.get(spec.service, ()))
    is_held = any(one and one.may_lack_room and one.status == "updating" for one in needed)
    return spec.may_lack_room or is_held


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
    return is_disturbed(history, history.first_asked_s(spec), spec.since_s)


def _of_slots(history: History, end: StepEnd) -> Iterator[Finding]:
    for spec in history.servers(end.at_s):
        if not (spec.is_numbered and spec.replicas):
            continue
        wanted = {f"{spec.service}.{number + 1}" for number in range(spec.replicas)}
        runs = [run for run in history.runs_of(spec.service) if run.runs_at(end.at_s)]
        surplus = [run for run in runs if run.slot not in wanted and run.signal_s > end.at_s]
        if surplus and wanted - {run.slot for run in runs}:
            yield Finding(HIGH_SLOT, end.at_s, f"{listed(surplus)}, of {spec.replicas} replicas")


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
