"""Tells whether a task has no node because of what the nodes lack, whatever runs on them."""

import re

from common.model.service import ServiceSpec
from manager.specs import extensions

TOO_SMALL = "too little even without other tasks"
CROWDED_OUT = "; stopping the old task would not make enough room"
_LACKS = re.compile(
    r"missing plugin on|service_rights does not allow|missing network configuration on"
    r"|unsupported platform on|no WireGuard in the kernel|release too old for"
    r"|volume \S+ (does not exist|has no member|is being deleted|is not created|has availability)"
    r"|\d+ nodes? not available|scheduling constraints not satisfied on"
    rf"|insufficient resources on .*{TOO_SMALL}"
)
_NOT_NEAR = re.compile(r"not near service (\S+)")


def lack_something(error: str, spec: ServiceSpec | None = None) -> bool:
    """Whether the scheduler's `error` says that each node lacks something for the spec.

    It does not help to stop another task then. With `spec`, another service to be near counts, too.
    """
    # After the parentheses, there may be notes about local volumes.
    reasons = error.removeprefix("no suitable node (").rpartition(")")[0].split("; ")
    return all(_LACKS.match(one) or (spec and _lacks_neighbour(one, spec)) for one in reasons)


def _lacks_neighbour(reason: str, spec: ServiceSpec) -> bool:
    """A service that stays near itself may go elsewhere once its old task has stopped."""
    found = _NOT_NEAR.match(reason)
    return found is not None and spec.name.lower() not in extensions.candidates(spec, found[1])
