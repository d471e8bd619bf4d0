"""Exit code 0 and `completed` mean that the asked spec has run. What is rolled back runs."""

import dataclasses
import itertools
import re
from collections.abc import Iterator

from common.model.proxy_network import PROXY
from tests.support.cluster.visitors import SAMPLE_S
from tests.support.finders.cluster_finder.history import Command, History, Spec, StepEnd, listed
from tests.support.finders.cluster_finder.judges.expectations import (
    AFTERMATH_S,
    Finding,
    has_served,
    is_sound,
    is_stopped,
    possible_replicas,
)
from tests.support.finders.cluster_finder.shapes import STACK

EXIT_CODE = "truth: a command exits with 0, but its release has not run"
COMPLETED = "truth: an update is completed, but its release has not run"
ROLLED_BACK = "truth: a command says that the old deployment runs, but a service does not"
OVERTAKEN = "truth: a command exits with 0, but another one has replaced its release unrun"
NOT_MOVED = "truth: `drain --move-volumes` exits with 0, but a volume has not moved"
UNDONE = "truth: a command exits with 0, but has not done what it says"
KINDS = (EXIT_CODE, OVERTAKEN, COMPLETED, ROLLED_BACK, NOT_MOVED, UNDONE)
_SIGNAL_S = 2  # a task that was told to stop gets its signal within this time
_RUNS_AGAIN = re.compile(r"runs deployment (\d+) again|runs with the specs of (\d+)")


def findings(history: History) -> Iterator[Finding]:
    for command in history.commands:
        if command.has_waited:
            yield from _of_exit_code(history, command)
        if command.has_waited and _is_alone(history, command):
            for text in _left_undone(history, command):
                yield Finding(UNDONE, command.ended_s, f"after {command}, {text}")
        if command.has_waited and "--move-volumes" in command.request.options:
            yield from _of_drain(history, command)
        if (match := _RUNS_AGAIN.search(command.output)) and _is_alone(history, command):
            yield from _of_rollback(history, command, int(match[1] or match[2]))
    for spec in history.servers(history.ends[-1].at_s):
        for old, new in itertools.pairwise(history.specs_of(spec.service)):
            is_new = (old.status, old.release) != (new.status, new.release)
            if is_new and new.status == "completed" and _has_to_have_run(history, new, new.since_s):
                yield Finding(COMPLETED, new.since_s, f"{new.service} has {new.release}")


def _has_to_have_run(history: History, spec: Spec, at_s: float) -> bool:
    """Whether the release has not run, although the service wants replicas and checks them."""
    runs = (run for run in history.runs_of(spec.service) if run.release == spec.release)
    if spec.is_job:
        return all(run.ended_s > at_s for run in runs)
    if spec.replicas == 0 or spec.failure_action == "continue":
        return False
    if spec.replicas is None and spec.fits_nowhere:  # it is switched off
        return False
    return all(run.up_s > at_s + 1 for run in runs)


def _of_exit_code(history: History, command: Command) -> Iterator[Finding]:
    at_s = command.ended_s
    for service in command.request.releases:
        spec = history.spec(service, at_s)
        if spec is None or (is_stopped(history, service, at_s) and not spec.is_job):
            continue  # a stopped service only stores a change
        asked = command.releases_of(service)
        has_run = any(run.release in asked for run in history.runs_of(service))
        if spec.release not in asked and not has_run and spec.replicas != 0:
            yield Finding(OVERTAKEN, at_s, f"after {command}, {service} has {spec.release}")
        elif _is_followed(history, command, spec):
            continue
        elif spec.release in asked and _has_to_have_run(history, spec, at_s):
            yield Finding(EXIT_CODE, at_s, f"after {command}, {spec.release} has not run")


def _is_followed(history: History, command: Command, spec: Spec) -> bool:
    """Whether the release of `command` has run, and `spec` is from a command that still waits."""
    own = dataclasses.replace(spec, release=command.request.releases[spec.service])
    return not _has_to_have_run(history, own, command.ended_s) and any(
        later.request.releases.get(spec.service) == spec.release
        for later in history.commands_within(command.ended_s, command.ended_s)
        if later.began_s > command.began_s
    )


def _of_drain(history: History, command: Command) -> Iterator[Finding]:
    [machine] = command.request.arguments
    before = history.end_before(command.began_s)
    end = history.ends[history.step_at(command.ended_s)]
    later = history.commands_within(command.ended_s, end.at_s)
    moves = [one for one in later if "move" in one.line and one.request.arguments != [machine]]
    for spec in history.servers(before.at_s):
        if spec.replicas != 1 or history.commands_for(spec.service, end.began_s, end.at_s):
            continue
        for volume in spec.volumes:
            if any(volume in one.output for one in moves):
                continue  # it may have come back before the disks are read
            if all(_holders(volume, one) == [machine] for one in (before, end)):
                yield Finding(NOT_MOVED, command.ended_s, f"only {machine} has {volume}")


def _holders(volume: str, end: StepEnd) -> list[str]:
    return [machine for machine, volumes in end.volumes.items() if volume in volumes]


def _is_alone(history: History, command: Command) -> bool:
    """Whether its step has no other command, and no fault."""
    end = history.ends[history.step_at(command.ended_s)]
    commands = history.commands_within(end.began_s, end.at_s)
    return commands == [command] and not history.faults_within(end.began_s - AFTERMATH_S, end.at_s)


def _left_undone(history: History, command: Command) -> Iterator[str]:
    """Yield what the processes show against a command that ships no release."""
    request = command.request
    at_s = command.ended_s + SAMPLE_S
    staying = [run for run in history.runs if run.runs_at(at_s) and run.signal_s > at_s + _SIGNAL_S]
    if request.command == "stack stop":
        yield from (f"{run} runs" for run in staying if request.names(run.service))
    if request.command == "node drain" and request.options.keys() & {"--wait", "--move-volumes"}:
        on_node = (run for run in staying if [run.machine] == request.arguments)
        yield from (f"{run} runs" for run in on_node if run.service != PROXY)
    if request.command == "service scale":
        service, _, wanted = request.arguments[0].partition("=")
        slots = {run.slot for run in staying if run.service == service}
        spec = history.spec(service, at_s)
        end = history.ends[history.step_at(command.ended_s)]
        if spec is None or is_stopped(history, service, at_s):
            return
        least = possible_replicas(history, spec, end) if is_sound(spec) else 0
        if spec.replicas != int(wanted) or not least <= len(slots) <= spec.replicas:
            yield f"{service} has {len(slots)} replicas"


def _of_rollback(history: History, command: Command, number: int) -> Iterator[Finding]:
    end = history.ends[history.step_at(command.ended_s)]
    # The rollback has undone what its dependencies lacked.
    independent = dataclasses.replace(end, needs={})
    releases = _releases_of_deployment(history, number, command.began_s)
    for spec in history.servers(end.at_s):
        service = spec.service
        if not command.request.names(service) or not has_served(history, service, command.began_s):
            continue
        # Only a deployment starts stopped services.
        is_left_stopped = not command.request.releases and is_stopped(history, service, end.at_s)
        if is_left_stopped or not possible_replicas(history, spec, independent):
            continue
        running = {run.release for run in history.runs_of(service) if run.runs_at(end.at_s)}
        is_other = service in releases and (len(running) > 1 or not running <= releases[service])
        if not running or is_other:
            text = f"after {command}, {service} runs {listed(sorted(running))}"
            yield Finding(ROLLED_BACK, command.ended_s, text)


def _releases_of_deployment(history: History, number: int, until_s: float) -> dict[str, set[str]]:
    """Return those that it may have named, of services that only deployments have changed since."""
    commands = history.commands_within(0, until_s)
    told = (one for one in commands if f"Deployment {number} of {STACK} runs." in one.output)
    deployment = next(told, None)
    if deployment is None or any(one.request.command == "stack rm" for one in commands):
        return {}
    later = history.commands_within(deployment.began_s, until_s)
    changes = [one.request for one in later if one.request.command.startswith("service")]
    named = deployment.request.releases
    names = (name for name in named if not any(one.names(name) for one in changes))
    return {name: deployment.releases_of(name) for name in names}
