"""Stores how the last move or restore of each volume has ended. Does no I/O."""

from collections.abc import Iterable

from common.model.service import Service
from common.model.volume_move_result import VolumeOutcome
from manager.store.view import Tx, View
from manager.volume_rules import consumers, records

KEPT_MAX = 100


def record(tx: Tx, outcome: VolumeOutcome) -> None:
    """Store `outcome`, and delete old ones."""
    earlier = sorted(
        tx.all(VolumeOutcome), key=lambda one: (is_unreported_failure(one), one.created_at)
    )
    for old in earlier[: max(len(earlier) + 1 - KEPT_MAX, 0)]:
        tx.delete(VolumeOutcome, old.id)
    tx.put(outcome)


def forget(tx: Tx, volumes: Iterable[str]) -> None:
    """Delete the outcomes for `volumes`, of which another change begins."""
    names = set(volumes)
    for old in list(tx.all(VolumeOutcome)):
        if not names.isdisjoint(old.volumes):
            tx.delete(VolumeOutcome, old.id)


def latest(view: View, name: str) -> VolumeOutcome | None:
    """Return the newest outcome for a volume, a service or a stack."""
    names = {name, *stack_service_names(view, name)}
    found = (
        one for one in view.all(VolumeOutcome) if name in one.volumes or names & {*one.services}
    )
    return max(found, key=lambda one: one.created_at, default=None)


def stack_service_names(view: View, stack: str) -> set[str]:
    """Return the names of the services of `stack`, unless a service or volume has that name."""
    if view.find(Service, name=stack.lower()) or records.get(view, stack).copies:
        return set()
    return {
        one.spec.name for one in view.all(Service) if consumers.service_stack(one.spec) == stack
    }


def is_unreported_failure(outcome: VolumeOutcome) -> bool:
    """Whether `outcome` is a failure of which no user knows yet."""
    return bool(outcome.error) and not outcome.is_acknowledged
