"""Tests whether a release still gets requests while its trials are back at the old tasks."""

import pytest

from common.model.task import TaskState
from manager.orchestrator.front_trials import Trial
from manager.verdicts import front_checks
from tests.support import build
from tests.support.fakes.memory_proposer import memory_store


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
