"""Tells whether a task has no node because of what the nodes lack, whatever runs on them."""

import re

TOO_SMALL = "too little even without other tasks"
CROWDED_OUT = "; stopping the old task would not make enough room"
_LACKS = re.compile(
    r"missing plugin on|service_rights does not allow|missing network configuration on"
    r"|unsupported platform on|no WireGuard in the kernel|release too old for"
    r"|volume \S+ (does not exist|has no member|is being deleted|is not created|has availability)"
    r"|\d+ nodes? not available|scheduling constraints not satisfied on"
    rf"|insufficient resources on .*{TOO_SMALL}"
)


def lack_something(error: str) -> bool:
    """Whether the scheduler's `error` says that each node lacks something for the spec.

    It does not help to stop another task then.
    """
    # After the parentheses, there may be notes about local volumes.
    reasons = error.removeprefix("no suitable node (").rpartition(")")[0].split("; ")
    return all(map(_LACKS.match, reasons))
