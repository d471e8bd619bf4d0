"""Tests which tasks get the requests during a trial, and what its end says about the check."""

import asyncio
import contextlib
from unittest.mock import create_autospec

import pytest
from msgspec.structs import replace

from common.model.base import Annotations
from common.model.extension_labels import DEPENDS_ON, ROUTE, STACK
from common.model.service import UpdateConfig
from common.model.task import Task, TaskState, TaskStatus
from common.reason_codes import Reason
from manager.orchestrator.front_trials import Trial
from manager.routes.monitor import RouteMonitor
from manager.verdicts import front_checks, front_proofs
from manager.verdicts.front_connections import FrontConnections, Sighting
from tests.support import build
from tests.support.fakes.memory_proposer import LoopClock, memory_store

SHOP = {STACK: "shop"}
START_FIRST = UpdateConfig(order="start-first")
APP = build.service("shop_app", image="app:2", labels=SHOP, update=START_FIRST)
FRONT = build.service(
    "shop_nginx", image="nginx:2", labels=SHOP | {ROUTE: "shop.test:80", DEPENDS_ON: "app"}
)
NOBODY = Sighting(frozenset(), is_complete=True)
STEP_S = 0.1


def task_of(service, id, state=TaskState.RUNNING, reason=Reason.NONE, *, image="", **more):
    if image:
        more |= {"spec": build.task_spec(image), "spec_version": None}
    status = TaskStatus(state=state, reason_code=reason.value)
    task = build.task(service, id=id, node="n1", status=status, **more)
    return replace(task, service_annotations=Annotations(name=service.spec.name, labels=SHOP))


@contextlib.asynccontextmanager
async def trial(front_tasks, *, status=200, seen=NOBODY):
    """Check a new task of APP, with which the page has `status`. It works with the old one."""
    store = memory_store()
    old = task_of(APP, "old", image="app:1", is_standby=True)
    objects = build.node("n1"), APP, FRONT, old, *front_tasks
    await store.update(lambda tx: [tx.put(each) for each in objects])
    await asyncio.sleep(1)  # the successor is the younger task
    await store.update(lambda tx: tx.put(task_of(APP, "new")))

    class Monitor(RouteMonitor):
        async def probe(self, view, wanted, since):
            found = 200 if view.get(Task, "new").is_standby else status
            return [replace(page, answer="http", status=found) for page in wanted]

    monitor = Monitor(store, LoopClock(), "n1")
    tables = create_autospec(front_checks.EndpointTables, instance=True)
    connections = create_autospec(FrontConnections, instance=True)
    connections.look.return_value = seen
    connections.close_kept.return_value = False
    async with asyncio.TaskGroup() as group:
        run = group.create_task(front_checks.FrontChecks(store, monitor, tables, connections).run())
        yield store, monitor
        run.cancel()


@pytest.mark.parametrize(("replicas", "is_shared"), [(1, False), (2, True)])
async def test_an_added_replica_shares_the_requests_with_the_old_task(replicas, is_shared):
    before = build.service(image="web:1")
    after = build.service(image="web:2", replicas=replicas)
    running = {"node": "n1", "state": TaskState.RUNNING}
    old = build.task(before, id="old", spec_version=None, **running)
    new = build.task(after, id="new", is_standby=True, **running)
    added = [build.task(after, slot=slot, **running) for slot in range(2, replicas + 1)]
    store = memory_store()
    objects = build.node("n1"), after, old, new, *added
    await store.update(lambda tx: [tx.put(each) for each in objects])
    trials = front_checks._Trials({new.id: Trial(old, new)})
    assert front_checks._has_release_outside_trials(store.view(), trials) is is_shared


@pytest.mark.parametrize(
    ("status", "gets_new_task"), [(502, True), (504, True), (500, False), (503, False)]
)
async def test_a_starting_front_gets_the_new_task_only_if_the_old_front_cannot_reach_it(
    status, gets_new_task
):
    """A new port may be the cause of a 502. With its own error, the task would only cost visits."""
    starting = task_of(FRONT, "new-front", TaskState.STARTING, Reason.AWAITING_HEALTH)
    fronts = task_of(FRONT, "old-front", image="nginx:1"), starting
    async with trial(fronts, status=status) as (store, _):
        await asyncio.sleep(5)
        has_visitors = set()
        for _ in range(100):
            await asyncio.sleep(STEP_S)
            has_visitors.add(not store.view().get(Task, "new").is_standby)
    assert has_visitors == {gets_new_task}


@pytest.mark.parametrize(
    ("seen", "reason"),
    [
        pytest.param(Sighting(frozenset({"new"}), is_complete=True), "", id="reached"),
        pytest.param(NOBODY, "no request through shop_nginx was seen to reach", id="missed"),
        pytest.param(
            Sighting(frozenset(), is_complete=False), "a node of shop_nginx could not", id="unknown"
        ),
    ],
)
async def test_a_release_that_no_probe_has_reached_is_accepted_with_a_warning(seen, reason):
    async with trial([task_of(FRONT, "front")], seen=seen) as (store, monitor):
        await asyncio.sleep(1)
    assert store.view().get(Task, "old").desired_state is TaskState.SHUTDOWN
    warnings = front_proofs.gap_warnings(store.view(), ["shop_app"], monitor.front_gaps)
    assert [reason in warning for warning in warnings] == [True] * bool(reason)
