"""Combines waiting assignments, so that a busy node changes its kernel once for many. No I/O.

Much of the work for a change of the endpoint table is the same for one endpoint as for a hundred.
Without batches, a node that has fallen behind would stay behind, and confirm stops too late.
"""

from collections.abc import Iterable
from typing import NamedTuple, TypeVar

from msgspec.structs import replace

from common.protocol.dispatcher import Assign
from common.protocol.endpoint_table import NetworkChange, entry_key

Other = TypeVar("Other")


class AssignmentBatch(NamedTuple):
    """`assign` has the effect of all assignments from the number `first` to its own."""

    first: int
    assign: Assign


def batch_assignments(items: Iterable[Assign | Other]) -> list[AssignmentBatch | Other]:
    """Return `items` in their order, with the assignments in as few batches as possible."""
    found: list[AssignmentBatch | Other] = []
    for item in items:
        last = found[-1] if found else None
        if not isinstance(item, Assign):
            found.append(item)
        elif isinstance(last, AssignmentBatch) and _can_join(last.assign, item):
            network = _then(last.assign.network, item.network)
            found[-1] = AssignmentBatch(last.first, replace(item, network=network))
        else:
            found.append(AssignmentBatch(item.sequence, item))
    return found


def _can_join(earlier: Assign, later: Assign) -> bool:
    """Whether `later` follows `earlier`, which changes nothing but items of the endpoint table."""
    only_table = Assign(
        sequence=later.sequence - 1,
        network=earlier.network,
        digest=earlier.digest,
        tasks_digest=earlier.tasks_digest,
    )
    replaces = later.complete or later.network.complete or earlier.network.complete
    if replaces or earlier != only_table:
        return False
    # Whether the table had such an item before, and so whether to remove it, is not known here.
    return set(later.network.removes).isdisjoint(map(entry_key, earlier.network.puts))


def _then(earlier: NetworkChange, later: NetworkChange) -> NetworkChange:
    puts = {entry_key(item): item for item in (*earlier.puts, *later.puts)}
    removes = (at for at in (*earlier.removes, *later.removes) if at not in puts)
    return NetworkChange(puts=tuple(puts.values()), removes=tuple(removes))
