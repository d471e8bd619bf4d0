"""What a step has done, and the lines that record it. They have no ids and no messages."""

import dataclasses
from collections.abc import Iterator, Sequence

from tests.support.scenarios.text_format import Scenario


@dataclasses.dataclass(frozen=True, kw_only=True)
class Task:
    """One process of a task."""

    process_number: int
    task_number: int  # stays when the same container starts again
    service: str
    name: str  # SERVICE.SLOT, or SERVICE.MACHINE for a global service
    machine: str
    image: str
    variables: list[str]  # NAME=VALUE, without those of the image
    volumes: list[str]  # NAME:PATH
    files: dict[str, str | None]  # the watched ones; None if one is missing


@dataclasses.dataclass(frozen=True, kw_only=True)
class Outcome:
    exit_codes: list[int] = dataclasses.field(default_factory=list)
    running: list[Task] = dataclasses.field(default_factory=list)  # at the end of the step
    # These two have begun and ended within the step.
    ran: list[Task] = dataclasses.field(default_factory=list)
    failed: list[Task] = dataclasses.field(default_factory=list)
    # The remaining fields have names of services.
    overlaps: list[str] = dataclasses.field(default_factory=list)  # a slot had two processes
    gaps_s: dict[str, float] = dataclasses.field(default_factory=dict)
    down: list[str] = dataclasses.field(default_factory=list)  # their gaps have not ended


def with_results(scenario: Scenario, outcomes: Sequence[Outcome]) -> Scenario:
    """Return `scenario` with `outcomes` in place of its recorded results."""
    steps = []
    before = Outcome()
    for step, after in zip(scenario.steps, outcomes, strict=True):
        result = [f"{word:<9} {text}" for word, text in _describe(before, after)]
        steps.append(step if step.is_file else dataclasses.replace(step, body=result))
        before = after
    return dataclasses.replace(scenario, steps=steps)


def without(tasks: Sequence[Task], others: Sequence[Task]) -> list[Task]:
    numbers = {task.process_number for task in others}
    return [task for task in tasks if task.process_number not in numbers]


def _describe(before: Outcome, after: Outcome) -> Iterator[tuple[str, str]]:
    for code in after.exit_codes:
        yield "exit", str(code)
    for task in after.ran:
        yield "ran", _summary(task)
    # A crash loop is one line, however often and wherever it has turned.
    for text in sorted({f"{task.service}: {task.image}" for task in after.failed}):
        yield "failed", text
    yield from _task_changes(before.running, after.running)
    yield from _file_changes(before.running, after.running)
    for service in after.overlaps:
        yield "overlap", service
    for service, seconds in sorted(after.gaps_s.items()):
        if service not in after.down:
            yield "gap", f"{service} {max(1, round(seconds))}s"
        elif service not in before.down:
            yield "down", service


def _task_changes(before: list[Task], after: list[Task]) -> Iterator[tuple[str, str]]:
    ended = without(before, after)
    for task in without(after, before):
        old = next((other for other in ended if other.name == task.name), None)
        if old is None:
            yield "started", _summary(task)
        else:
            ended.remove(old)
            word = "restarted" if old.task_number == task.task_number else "replaced"
            yield word, _summary(task, old.machine)
    for task in ended:
        yield "stopped", f"{task.name} on {task.machine}"


def _file_changes(before: list[Task], after: list[Task]) -> Iterator[tuple[str, str]]:
    known = {task.process_number: task.files for task in before}
    for task in after:
        for path, text in task.files.items():
            if (path, text) in known.get(task.process_number, {}).items():
                continue
            if text is None:
                yield "missing", f"{task.name} {path}"
            else:
                yield "has", f"{task.name} {path}: {text}"


def _summary(task: Task, old_machine: str = "") -> str:
    has_moved = old_machine not in ("", task.machine)
    place = f"from {old_machine} to {task.machine}" if has_moved else f"on {task.machine}"
    return f"{task.name} {place}: " + ", ".join([task.image, *task.volumes, *task.variables])
