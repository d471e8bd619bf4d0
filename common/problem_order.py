"""Puts problems into the order in which a user should mend them."""

from collections.abc import Callable, Sequence
from typing import TypeVar

from common.reason_codes import Reason

# Problems with these codes come first, because they cause many others.
SHORTAGES = (Reason.OUT_OF_MEMORY, Reason.DISK_FULL)

P = TypeVar("P")
_DEPTH_MAX = 50  # number of services through which a chain of dependencies is followed


def sort_causes_first(
    problems: Sequence[P], facts: Callable[[P], tuple[str, str, Sequence[str]]]
) -> list[P]:
    """Return errors before warnings, and among them each cause before those that wait for it.

    `facts` returns the severity of a problem, its name, and the names for which it waits.
    """
    waits = {name: others for _, name, others in map(facts, problems) if others}
    depth: dict[str, int] = {}
    for _ in range(min(len(waits), _DEPTH_MAX)):
        depth = {name: 1 + max(depth.get(o, 0) for o in others) for name, others in waits.items()}
    return sorted(problems, key=lambda one: (facts(one)[0] != "error", depth.get(facts(one)[1], 0)))
