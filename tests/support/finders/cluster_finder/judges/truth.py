"""Exit code 0 and `completed` mean that the asked spec has run. What is rolled back runs."""

import dataclasses
import itertools
import re
from collections.abc import Iterator

from tests.support.finders.cluster_finder.history import Command, History, Spec, StepEnd
from tests.support.finders.cluster_finder.judges.expectations import (
    Finding,
    has_served,
    is_disturbed,
    is_stopped,
    possible_replicas,
)

EXIT_CODE = "truth: a command exits with 0, but its release has not run"
COMPLETED = "truth: an update is completed, but its release has not run"
ROLLED_BACK = "truth: a command says that the old deployment runs, but a service does not"
OVERTAKEN = "truth: a command exits with 0, but another one has replaced its release unrun"
NOT_MOVED = "truth: `drain --move-volumes` exits with 0, but a volume has not moved"
KINDS = (EXIT_CODE, OVERTAKEN, COMPLETED, ROLLED_BACK, NOT_MOVED)
_RUNS_AGAIN = re.compile(r"runs deployment \d+ again")


def findings(history: History) -> Iterator[Finding]:
    for command in history.commands:
        if command.has_waited:
            yield from _of_exit_code(history, command)
        if command.has_waited and "--move-volumes" in command.request.options:
            yield from _of_drain(history, command)
        if _RUNS_AGAIN.search(command.output):
            yield from _of_rollback(history, command)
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
    for service, release in command.request.releases.items():
        spec = history.spec(service, at_s)
        if spec is None or (is_stopped(history, service, at_s) and not spec.is_job):
            continue  # a stopped service only stores a change
        has_run = any(run.release == release for run in history.runs_of(service))
        if spec.release != release and not has_run and spec.replicas != 0:
            yield Finding(OVERTAKEN, at_s, f"after {command}, {service} has {spec.release}")
        elif spec.release == release and _has_to_have_run(history, spec, at_s):
            yield Finding(EXIT_CODE, at_s, f"after {command}, {release} has not run")


def _of_drain(history: History, command: Command) -> Iterator[Finding]:
    [machine] = command.request.arguments
    before = history.end_before(command.began_s)
    end = history.ends[history.step_at(command.ended_s)]
    for spec in history.servers(before.at_s):
        if spec.replicas != 1 or history.commands_for(spec.service, end.began_s, end.at_s):
            continue
        for volume in spec.volumes:
            if all(_holders(volume, one) == [machine] for one in (before, end)):
                yield Finding(NOT_MOVED, command.ended_s, f"only {machine} has {volume}")


def _holders(volume: str, end: StepEnd) -> list[str]:
    return [machine for machine, volumes in end.volumes.items() if volume in volumes]


def _of_rollback(history: History, command: Command) -> Iterator[Finding]:
    end = history.ends[history.step_at(command.ended_s)]
    if history.commands_within(command.began_s, end.at_s) != [command]:
        return
    if is_disturbed(history, command.began_s, end.at_s):
        return
    for service in command.request.releases:
        spec = history.spec(service, end.at_s)
        if spec is None or spec.is_job or not has_served(history, service, command.began_s):
            continue
        # The rollback has undone what its dependencies lacked.
        alone = dataclasses.replace(end, needs={})
        runs = [run for run in history.runs_of(service) if run.runs_at(end.at_s)]
        if possible_replicas(history, spec, alone) and not runs:
            yield Finding(ROLLED_BACK, command.ended_s, f"after {command}, {service} has no task")
