"""Reads and checks generic resources: resources of a node besides CPU and memory, such as GPUs.

A node declares how many resources of a kind it has (`ssd=3`), or their names (`gpu=GPU-1`,
`gpu=GPU-2`). Services reserve only a number. If the resources have names, the scheduler chooses
which ones a task gets.
"""

import re
from collections.abc import Iterable, Mapping

from common.errors import Invalid
from common.whole_numbers import is_whole_number

# A resource as in Docker's API: {"NamedResourceSpec" or "DiscreteResourceSpec": {Kind, Value}}
GenericResource = dict[str, object]

_NAMED, _COUNTED = "NamedResourceSpec", "DiscreteResourceSpec"
_WORD = re.compile(r"[A-Za-z0-9][A-Za-z0-9_./-]{0,127}")
COUNT_MAX = 1_000_000
_HAS_MAX = 2**63 - 1  # larger numbers do not fit into the messages to managers


def parse(lines: Iterable[str]) -> tuple[GenericResource, ...]:
    """Return the resources in a node's configuration. Raises Invalid."""
    values: dict[str, list[str]] = {}
    for line in lines:
        kind, _, value = line.partition("=")
        if not _WORD.fullmatch(kind) or not _WORD.fullmatch(value):
            raise Invalid(f"generic resource {line[:80]!r} is not like ssd=3 or gpu=GPU-1")
        if is_whole_number(value) and int(value) > _HAS_MAX:
            raise Invalid(
                f"generic resource {line[:80]!r}: the number is too large; if it is a name, put a "
                "letter before it"
            )
        known = values.setdefault(kind, [])
        if value in known or (known and any(each.isdecimal() for each in (value, *known))):
            raise Invalid(
                f"generic resource {line!r}: {kind} is given already; "
                "give one number, or names that differ and are not numbers"
            )
        known.append(value)
    return tuple(
        discrete_resource(kind, int(value))
        if is_whole_number(value)
        else named_resource(kind, value)
        for kind, given in values.items()
        for value in given
    )


def named_resource(kind: str, name: str) -> GenericResource:
    return {_NAMED: {"Kind": kind, "Value": name}}


def discrete_resource(kind: str, count: int) -> GenericResource:
    return {_COUNTED: {"Kind": kind, "Value": count}}


def is_nonzero(resource: GenericResource) -> bool:
    """Whether a reservation is for at least one resource."""
    spec = resource.get(_COUNTED)
    return not isinstance(spec, Mapping) or spec.get("Value", 0) != 0


def check_reservations(wanted: Iterable[GenericResource]) -> None:
    """Raise Invalid if a reservation has no valid kind or number, or if two have the same kind."""
    kinds = set[str]()
    for resource in wanted:
        spec = resource.get(_COUNTED)
        if not isinstance(spec, Mapping) or len(resource) != 1:
            raise Invalid(
                "generic resources are reserved by number; write KIND=NUMBER, as in gpu=1"
            )
        kind, value = spec.get("Kind"), spec.get("Value")
        if not isinstance(kind, str) or not _WORD.fullmatch(kind):
            raise Invalid(f"generic resource {str(kind)[:80]!r} has no valid name")
        if not isinstance(value, int) or not 1 <= value <= COUNT_MAX:
            raise Invalid(
                f"generic resource {kind} = {value!r}; use a number from 1 to {COUNT_MAX}"
            )
        if kind in kinds:
            raise Invalid(f"generic resource {kind} is reserved twice; name it once")
        kinds.add(kind)


def counts_by_kind(resources: Iterable[GenericResource]) -> dict[str, int]:
    """Return the number of resources of each kind. A named resource (one GPU) counts as one."""
    found: dict[str, int] = {}
    for resource in resources:
        for form, spec in resource.items():
            if not isinstance(spec, Mapping):
                continue
            kind, value = str(spec.get("Kind", "")), spec.get("Value", 0)
            number = value if form == _COUNTED and isinstance(value, int) else 1
            found[kind] = found.get(kind, 0) + number
    return found


def names_by_kind(resources: Iterable[GenericResource]) -> dict[str, tuple[str, ...]]:
    """Return the names of the resources, by kind. Resources without names are left out."""
    found: dict[str, tuple[str, ...]] = {}
    for resource in resources:
        if isinstance(spec := resource.get(_NAMED), Mapping):
            kind = str(spec.get("Kind", ""))
            found[kind] = (*found.get(kind, ()), str(spec.get("Value", "")))
    return found


def to_env_vars(claimed: Iterable[GenericResource]) -> tuple[str, ...]:
    """Return environment variables for `claimed`, such as DOCKER_RESOURCE_GPU=GPU-1,GPU-2."""
    claimed = tuple(claimed)
    named_ones = names_by_kind(claimed)
    return tuple(
        f"DOCKER_RESOURCE_{kind.upper()}={','.join(named_ones.get(kind, (str(count),)))}"
        for kind, count in counts_by_kind(claimed).items()
    )
