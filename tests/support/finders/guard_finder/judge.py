"""The rule: what works with the guards off is no worse with them on."""

from collections.abc import Iterator

from tests.support.finders.guard_finder.facts import Facts, Outcome

LATER_S = 15  # by so much, a service may be back later


def troubles(facts: Facts) -> list[str]:
    """Return what has not worked. With the guards off, any of it makes the case inconclusive."""
    return [
        *(text for outcome in facts.outcomes for text in _step_troubles(outcome)),
        *(f"a task was killed: {task}" for task in facts.killed),
        *(f"a file is gone: {file}" for file in facts.lost_files),
        *(f"an image is gone: {image}" for image in facts.lost_images),
    ]


def disagreements(off: Facts, on: Facts) -> list[str]:
    """Return what is worse with the guards on. `off` has no troubles, so each one is too many."""
    found = troubles(on)
    for without, guarded in zip(off.outcomes, on.outcomes, strict=False):
        if not guarded.problem and guarded.waited_s > without.waited_s + LATER_S:
            times = f"{guarded.waited_s:.0f} s instead of {without.waited_s:.0f} s"
            found.append(f"{guarded.step}: took {times}")
    if not found and len(on.outcomes) < len(off.outcomes):
        found.append(f"only {len(on.outcomes)} of {len(off.outcomes)} steps were played")
    return found


def _step_troubles(outcome: Outcome) -> Iterator[str]:
    if failed := outcome.failed_requests:
        yield f"{outcome.step}: {len(failed)} requests failed, first {failed[0]}"
    if outcome.problem:
        yield f"{outcome.step}: {outcome.problem}"
