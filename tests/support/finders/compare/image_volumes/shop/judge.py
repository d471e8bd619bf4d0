"""Judges a shop by what its program reads. Does no I/O.

It reads each order that it reads with Compose or 0.7.0, and from the first order on, no image adds
or removes a row. Its program and assets are those of 0.6.0, and so is a database that no task has
changed. A step leaves at most one further volume, and names it.
"""

from collections.abc import Iterator, Mapping, Sequence

from tests.support.finders.compare.image_volumes.cases import Step
from tests.support.finders.compare.image_volumes.seen import COMPOSE, KEEPING, RENEWING, Seen
from tests.support.finders.compare.image_volumes.shop.traits import MEMORY, Shop


class ShopJudge:
    """Remembers the orders, from step to step."""

    def __init__(self, shop: Shop, steps: Sequence[Step]) -> None:
        self._shop = shop
        self._steps = steps
        self._before = Seen()
        self._orders: dict[str, str] = {}  # with the process that has taken each
        self._excused: set[str] = set()

    def faults(self, number: int, theirs: Mapping[str, Seen], ours: Seen) -> Iterator[str]:
        self._note(self._steps[number])
        builds = {step.version.build for step in self._steps[: number + 1]}
        if ours.damage:
            yield f"the database is damaged: {ours.damage}"
        yield from self._lost_orders(theirs, ours)
        yield from self._wrong_rows(builds, theirs[RENEWING], ours)
        if ours.files != theirs[RENEWING].files:
            yield f"the builds are {ours.files}, but {theirs[RENEWING].files} with {RENEWING}"
        yield from self._wrong_volumes(ours)
        is_written = self._orders or any(map(self._shop.writes, builds))
        if ours.failed_requests and not (is_written or theirs[RENEWING].failed_requests):
            yield f"requests fail: {ours.failed_requests} of {ours.requests}, none with {RENEWING}"
        self._before = ours

    def _note(self, step: Step) -> None:
        process = self._before.process
        if step.write:
            self._orders[step.write.path.rpartition("/")[2]] = process
        # An oracle may have saved these when it stopped its task for a release that then failed.
        if step.action == "crash" and self._shop.store == MEMORY:
            self._excused |= {order for order, one in self._orders.items() if one == process}

    def _lost_orders(self, theirs: Mapping[str, Seen], ours: Seen) -> Iterator[str]:
        for order in sorted(self._orders.keys() - self._excused - set(ours.rows)):
            if keepers := [one for one in (COMPOSE, KEEPING) if order in theirs[one].rows]:
                kept = theirs[keepers[0]].rows
                yield f"{order} is lost: the rows are {ours.rows}, but {kept} with {keepers[0]}"

    def _wrong_rows(self, builds: set[int], renewed: Seen, ours: Seen) -> Iterator[str]:
        """Judge the rows that came with images."""
        shipped, before, new = (
            sorted(seen.rows - self._orders.keys()) for seen in (ours, self._before, renewed)
        )
        if self._orders.keys() - self._excused:
            right = [before]
        elif any(map(self._shop.changes_database, builds)):
            right = [before, new]
        else:
            right = [new]
        if shipped not in right:
            yield f"the image's rows are {shipped}, but should be {' or '.join(map(str, right))}"

    def _wrong_volumes(self, ours: Seen) -> Iterator[str]:
        added = [name for name in ours.spare_volumes if name not in self._before.spare_volumes]
        if len(added) > 1:
            yield f"volumes pile up: {', '.join(added)}"
        elif added and added[0] not in ours.output:
            yield f"no command names the volume {added[0]}"
