"""Tests which tasks a drain stops at once, if their service must not run twice."""

import dataclasses

import pytest
from msgspec.structs import replace

from common.model.node import Availability
from common.model.service import UpdateConfig
from common.reason_codes import Reason
from manager.orchestrator import graceful_drain
from manager.orchestrator.reconcile_state import TaskPlan
from manager.store.change import PROVISIONAL
from manager.store.tables import Tables
from manager.store.view import Tx
from tests.support import build
from tests.unit.manager.orchestrator.decisions import NODES, NOW, context, task, tasks_of

UNHEALTHY = task("n1", "running", Reason.FAILING_CHECK)
DRAINED = {
    id: replace(NODES[id], spec=replace(NODES[id].spec, availability=Availability.DRAIN))
    for id in ("n1", "down")
}


@pytest.mark.parametrize(
    ("slots", "kept"),
    [
        pytest.param([task(), task("n2")], [], id="another replica serves"),
        pytest.param([task(), task("n2", "starting")], [1], id="another one only starts"),
        pytest.param([task(), task()], [2], id="the last of two waits for the first"),
        pytest.param([task(), task("n1", "starting")], [1], id="one that starts goes first"),
        pytest.param([task(), UNHEALTHY], [1], id="and so does one that is unhealthy"),
        pytest.param([[task(), task("n2")], task("n3", "starting")], [], id="its successor runs"),
        pytest.param([task("down")], [1], id="the only one may serve on a silent node"),
        pytest.param([task("down", "starting")], [], id="but not if it was only starting"),
    ],
)
def test_a_drain_keeps_only_a_task_that_may_be_the_last_to_serve(slots, kept):
    service = build.service(replicas=len(slots), update=UpdateConfig(order="stop-first"))
    tasks = tasks_of(service, slots)
    known = dataclasses.replace(context(service), node=(NODES | DRAINED).get)
    view = Tx(Tables(), 0, NOW, PROVISIONAL + 1)
    with graceful_drain.defer_task_stops(known, TaskPlan(tasks), view) as planning:
        assert [each.slot for each in tasks if each.id in planning.spared] == kept
