"""Finds the values of the --*-rm flags of `service update` that would remove nothing."""

import copy
from collections.abc import Iterator

from cli.flags.service.flag_builders import Flags, Spec
from cli.flags.service.spec import apply_update_flags


def unmatched_removals(spec: Spec, flags: Flags) -> Iterator[tuple[str, str]]:
    """Yield the parameter and the value of each removal that matches nothing in `spec`.

    Each is tried on a copy, so the answer cannot differ from what the flag does.
    """
    before = _count_values(spec)
    for parameter in (name for name in flags if name.endswith("_rm")):
        for value in dict.fromkeys(flags[parameter]):
            after = apply_update_flags(copy.deepcopy(spec), {parameter: (value,)}, {})
            if _count_values(after) == before:
                yield parameter, value


def _count_values(found: object) -> int:
    """Count texts and numbers. A removal may also add empty lists and objects."""
    if isinstance(found, dict):
        return sum(map(_count_values, found.values()))
    if isinstance(found, list):
        return sum(map(_count_values, found))
    return found is not None
