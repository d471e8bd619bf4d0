"""Judges a case. Its budget is the operation alone, plus each fault alone, plus 5 seconds."""

import math
from collections.abc import Iterator

from tests.support.finders.outage_finder.case import (
    FAULTS,
    NO_OPERATION,
    OPERATIONS,
    SHAPES,
    Case,
    Fault,
)
from tests.support.finders.outage_finder.play import Outcome, play

SLACK_S = 5.0
NOTICE_S = 2.0  # the leader needs so long to notice that a node is silent
FAILOVER_S = 17.0  # until the tasks of a node that fails have been replaced


def findings(case: Case) -> Iterator[str]:
    """Yield a text for each broken rule. It begins with the kind of finding and a colon."""
    outcome = play(case)
    for write in sorted(outcome.missed_wake_ups):
        yield f"missed wake-up: {write}"
    for text in outcome.escapes:
        yield f"escape: {text}"
    if not outcome.has_settled and play(case._replace(faults=())).has_settled:
        yield "unfinished: the operation does not end after the faults"
    if outcome.outage_s > SLACK_S and outcome.outage_s > (budget_s := _outage_budget_s(case)):
        yield f"late: no replica served for {outcome.outage_s:g} s, and the budget is {budget_s:g}"
    if SHAPES[case.shape].is_single_writer and outcome.two_writers_s and not _may_overlap(case):
        yield f"two writers: for {outcome.two_writers_s:g} s"


def _outage_budget_s(case: Case) -> float:
    if case.operation == NO_OPERATION and len(case.faults) == 1:
        return _limit_s(case, case.faults[0])
    operation = play(case._replace(leader="m1", faults=()))
    if operation.ends_in_outage:  # as after the drain of a volume's home
        return float("inf")
    budget_s = operation.outage_s + SLACK_S
    for fault in case.faults:
        # The operation may have brought a task to the machine, so each fault counts as one of m1.
        alone = Case(case.shape, NO_OPERATION, "m1", (Fault(fault.kind, "m1", 0),))
        budget_s += min(play(alone).outage_s, _limit_s(case, fault))
    return budget_s + sum(_unavoidable_s(case, play(case)))


def _limit_s(case: Case, fault: Fault) -> float:
    """Return the longest outage that `fault` alone may cause."""
    shape = SHAPES[case.shape]
    kind = FAULTS[fault.kind]
    waits_for_node = shape.is_pinned or shape.loss_grace_s
    wait_s = kind.lasts_s + SLACK_S if waits_for_node else kind.limit_s
    return wait_s + shape.stop_s + shape.boot_s


def _unavoidable_s(case: Case, outcome: Outcome) -> Iterator[float]:
    """Yield the exceptions to the budget."""
    shape = SHAPES[case.shape]
    # Without a quorum nothing can be replaced, and the next leader has to look for itself. Two
    # faults can also take both replicas, of which each alone leaves one.
    if outcome.no_quorum_s:
        yield outcome.no_quorum_s + FAILOVER_S + shape.boot_s
    # While one node is drained and another one is away, all replicas have to go to the third. A
    # second fault there takes them all, as it would a single replica.
    if case.operation.startswith("drain") and len(case.faults) > 1:
        first, last = sorted(case.faults, key=lambda fault: fault.at_s)[-2:]
        drained = OPERATIONS[case.operation].split()[-1]
        is_last_node = drained not in (first.machine, last.machine)
        back_s = first.at_s + FAULTS[first.kind].lasts_s
        has_all = outcome.sole_hosts.get(last.machine, math.inf) <= min(back_s, last.at_s)
        if is_last_node and has_all and FAULTS[last.kind].limit_s:
            yield _limit_s(case, last)
    # A stop order cannot be taken back. A fault may come before its successor runs, or so shortly
    # before the order that the leader knows nothing of it.
    for fault in case.faults:
        since_orders = (fault.at_s - at_s for at_s in outcome.stop_orders.values())
        if any(-NOTICE_S <= s <= shape.stop_s + shape.boot_s + 1 for s in since_orders):
            yield FAULTS[fault.kind].lasts_s + shape.boot_s


def _may_overlap(case: Case) -> bool:
    """Whether docs/operations/node-loss.md allows two processes in a slot."""
    shape = SHAPES[case.shape]
    is_rebooted = any(fault.kind == "reboot" for fault in case.faults)
    if is_rebooted and ("--mount" not in shape.options or play(case).no_quorum_s):
        return not shape.is_pinned
    # A node runs its tasks unheard for longer than their loss grace.
    is_overruled = case.operation.startswith("drain")
    if shape.is_pinned or (shape.loss_grace_s and not is_overruled):
        return False
    return any(fault.kind in ("cut", "hang") for fault in case.faults)
