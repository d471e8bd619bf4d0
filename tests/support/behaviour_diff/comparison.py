"""Says what has become worse between two plays of a scenario."""

import dataclasses
import enum
import re
from collections.abc import Iterator, Sequence

from tests.support.scenarios.outcome import Outcome, Task, without
from tests.support.scenarios.text_format import Scenario, Step

# Heartbeats and health checks have their own rhythm, which any change of timing shifts.
GAP_TOLERANCE_S = 2.0


class Kind(enum.Enum):
    CRASH = "a crash or a hang"
    REFUSAL = "a new refusal"
    GAP = "a longer gap, or fewer replicas"
    VALUE = "another volume or value, or lost files"
    RESTART = "a needless restart"
    WRITERS = "two tasks at once, with a volume"


@dataclasses.dataclass(frozen=True)
class Regression:
    step: int  # its index
    kind: Kind
    text: str


@dataclasses.dataclass
class Comparison:
    regressions: list[Regression] = dataclasses.field(default_factory=list)
    compared_steps: int = 0
    agreed_steps: int = 0  # after so many, both clusters still run the same
    difference: str = ""  # why later steps are not compared


def compare(scenario: Scenario, base: Sequence[Outcome], new: Sequence[Outcome]) -> Comparison:
    """Compare step by step, as long as a step means the same in both clusters."""
    comparison = Comparison()
    base_before = new_before = Outcome()
    for index, (step, was, now) in enumerate(zip(scenario.steps, base, new, strict=True)):
        if _tasks_on_named_machines(step, base_before) != _tasks_on_named_machines(
            step, new_before
        ):
            comparison.difference = f"the machine of `{step.actions[-1].text}` has other tasks"
            break
        comparison.compared_steps += 1
        if was.exit_codes != now.exit_codes:
            worse = list(_refusals(was, now))
        else:
            worse = [*_gaps(was, now), *_values(was, now), *_lost_files(was, now)]
            worse += _restarts(base_before, was, new_before, now)
            worse += [*_failures(was, now), *_overlaps(was, now)]
        comparison.regressions += [Regression(index, kind, text) for kind, text in worse]
        if _state(was) != _state(now):
            comparison.difference = f"`{step.actions[-1].text}` {_difference(was, now)}"
            break
        comparison.agreed_steps += 1
        base_before = was
        new_before = now
    return comparison


def _tasks_on_named_machines(step: Step, before: Outcome) -> list[tuple[str, str]]:
    words = {word for action in step.actions for word in re.findall(r"\w+", action.text)}
    return sorted((task.machine, task.service) for task in before.running if task.machine in words)


def _state(outcome: Outcome) -> object:
    tasks = [(task.service, sorted(_settings([task]))) for task in outcome.running]
    return outcome.exit_codes, sorted(tasks)


def _difference(was: Outcome, now: Outcome) -> str:
    if was.exit_codes != now.exit_codes:
        return f"exits with {now.exit_codes}, was {was.exit_codes}"
    if len(was.running) != len(now.running):
        return f"leaves {len(now.running)} tasks, was {len(was.running)}"
    return "leaves other tasks"


def _failures(was: Outcome, now: Outcome) -> Iterator[tuple[Kind, str]]:
    for service in sorted({task.service for task in now.failed}):
        if not _of(service, was.failed):
            yield Kind.RESTART, f"tasks of {service} fail, and none did"


def _overlaps(was: Outcome, now: Outcome) -> Iterator[tuple[Kind, str]]:
    for service in sorted({*now.overlaps} - {*was.overlaps}):
        if any(task.volumes for task in _of(service, now.running)):
            yield Kind.WRITERS, f"a slot of {service} has two processes"


def _refusals(was: Outcome, now: Outcome) -> Iterator[tuple[Kind, str]]:
    ranks = {0: 0, 3: 1}  # with 3, the change is made but not verified
    for old, new in zip(was.exit_codes, now.exit_codes, strict=False):
        if ranks.get(new, 2) > ranks.get(old, 2):
            yield Kind.REFUSAL, f"exit code {new}, was {old}"


def _gaps(was: Outcome, now: Outcome) -> Iterator[tuple[Kind, str]]:
    for service in _services(was):
        old_s = was.gaps_s.get(service, 0)
        new_s = now.gaps_s.get(service, 0)
        tolerance_s = GAP_TOLERANCE_S if old_s else 0
        old_count = len(_of(service, was.running))
        new_count = len(_of(service, now.running))
        if service in was.down:
            continue
        if service in now.down:
            yield Kind.GAP, f"{service} stays down"
        elif new_s > old_s + tolerance_s:
            yield Kind.GAP, f"{service} does not serve for {new_s:g}s, was {old_s:g}s"
        elif new_count < old_count:
            yield Kind.GAP, f"{service} has {new_count} replicas, had {old_count}"


def _values(was: Outcome, now: Outcome) -> Iterator[tuple[Kind, str]]:
    for service in _services(was):
        yield from _other_settings(service, _of(service, was.running), _of(service, now.running))
    for job in sorted({task.service for task in was.ran} - {*_services(was), *was.down}):
        yield from _other_settings(job, _of(job, was.ran), _of(job, now.ran))
        if not _of(job, now.ran):
            yield Kind.VALUE, f"{job} no longer runs"


def _other_settings(service: str, was: list[Task], now: list[Task]) -> Iterator[tuple[Kind, str]]:
    old = _settings(was)
    new = _settings(now)
    if new and new != old:
        yield Kind.VALUE, f"{service} has {_listed(new - old)} in place of {_listed(old - new)}"


def _lost_files(was: Outcome, now: Outcome) -> Iterator[tuple[Kind, str]]:
    for service in _services(now):
        old_tasks = _of(service, was.running)
        new_tasks = _of(service, now.running)
        old = [file for task in old_tasks for file in task.files.items() if file[1] is not None]
        new = [file for task in new_tasks for file in task.files.items()]
        for path, text in dict.fromkeys(old):
            if new.count((path, text)) < min(old.count((path, text)), len(new_tasks)):
                yield Kind.VALUE, f"a task of {service} has lost {text!r} in {path}"


def _restarts(
    base_before: Outcome, was: Outcome, new_before: Outcome, now: Outcome
) -> Iterator[tuple[Kind, str]]:
    for service in sorted({task.service for task in [*now.running, *now.ran]}):
        old = _count_starts(service, base_before, was)
        new = _count_starts(service, new_before, now)
        # A start that brings another value, or a replica that was missing, is not needless.
        old_tasks = _of(service, was.running)
        new_tasks = _of(service, now.running)
        ends_alike = len(old_tasks) == len(new_tasks) and _settings(old_tasks) == _settings(
            new_tasks
        )
        if new > old and ends_alike:
            yield Kind.RESTART, f"{service} starts {new} tasks, was {old}"


def _count_starts(service: str, before: Outcome, after: Outcome) -> int:
    return len(_of(service, [*without(after.running, before.running), *after.ran]))


def _settings(tasks: Sequence[Task]) -> set[str]:
    """Volumes with random names count as equal. Their files tell them apart."""
    texts = [text for task in tasks for text in (task.image, *task.volumes, *task.variables)]
    return {re.sub(r"<\d+>", "<random>", text) for text in texts}


def _services(outcome: Outcome) -> list[str]:
    return sorted({task.service for task in outcome.running})


def _of(service: str, tasks: Sequence[Task]) -> list[Task]:
    return [task for task in tasks if task.service == service]


def _listed(texts: set[str]) -> str:
    return ", ".join(sorted(texts)) or "nothing"
