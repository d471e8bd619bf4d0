"""Checks that old tasks are removed in small steps, so that other work does not have to wait."""

import datetime as dt

import pytest
from msgspec.structs import replace

from common.model.cluster import Cluster, OrchestrationConfig
from common.model.extension_labels import STACK, STATEFUL
from common.model.service import UpdateStatus
from common.model.task import NetworkAttachment, Task, TaskState, TaskStatus
from manager.orchestrator.reconcile_state import Slot
from manager.orchestrator.task_reaper import (
    DELETIONS_PER_PASS,
    Reaper,
    expired_tasks,
    is_network_in_use,
)
from manager.store.store import Tx
from tests.support import build
from tests.support.fakes.memory_proposer import memory_store
from tests.support.simulation.loops import Loops


async def test_old_tasks_are_removed_in_groups_of_a_limited_size() -> None:
    store, pieces = memory_store(), list[int]()

    class Counting(Reaper):
        def reconcile(self, tx: Tx, now: object) -> None:
            super().reconcile(tx, now)  # type: ignore[arg-type]
            pieces.append(sum(event.action == "remove" for event in tx.events))

    gone = build.service("gone")
    count = 2 * DELETIONS_PER_PASS + 1
    for first in range(0, count, 400):
        tasks = [
            build.task(gone, id=f"t{n}", slot=n, node="n1", state=TaskState.FAILED)
            for n in range(first, min(first + 400, count))
        ]
        await store.update(lambda tx, tasks=tasks: [tx.put(task) for task in tasks])
    await Loops(store, Counting()).settle()
    assert not store.view().find(Task)
    assert max(pieces) <= DELETIONS_PER_PASS


async def test_a_network_stays_while_a_rollback_may_need_the_network() -> None:
    """A new version of a stack may lack a network that is needed again if its update fails."""
    store = memory_store()
    before = build.service(networks=("net",))
    left = NetworkAttachment(network_id="net", addresses=("10.0.0.2/24",))
    old = build.task(before, state=TaskState.SHUTDOWN, networks_attachments=(left,))
    status = UpdateStatus(state="updating")
    service = replace(build.service(), previous_spec=before.spec, update_status=status)
    await store.update(lambda tx: [tx.put(each) for each in (service, old)])
    assert is_network_in_use(store.view(), "net")
    done = replace(service, update_status=UpdateStatus(state="completed"))
    await store.update(lambda tx: tx.put(done))
    assert not is_network_in_use(store.view(), "net")


async def test_a_lower_limit_of_ended_tasks_also_removes_existing_tasks() -> None:
    store, web, ended = memory_store(), build.service("web"), TaskState.SHUTDOWN
    tasks = [build.task(web, id=f"t{n}", state=ended, desired=ended) for n in range(8)]
    tasks.append(build.task(web, id="up", node="n1", state=TaskState.RUNNING))  # the newest, by id
    for each in (build.cluster(), web, *tasks):
        await store.update(lambda tx, each=each: tx.put(each))
    loops, left = Loops(store, Reaper()), []
    for limit in (5, 2, 0):
        rules = OrchestrationConfig(task_history_retention_limit=limit)
        (cluster,) = store.view().find(Cluster)
        changed = replace(cluster, spec=replace(cluster.spec, orchestration=rules))
        await store.update(lambda tx, changed=changed: tx.put(changed))
        await loops.settle()
        left.append(sorted(task.id for task in store.view().find(Task)))
    assert left == [["t4", "t5", "t6", "t7", "up"], ["t7", "up"], ["up"]]


def slot_of(service, *tasks) -> Slot:
    return Slot(1, tuple(replace(task, service_annotations=service.spec) for task in tasks))


@pytest.mark.parametrize(("stateful", "expired"), [("on", ["t1"]), ("off", ["t0", "t1"])])
def test_the_task_with_the_files_stays_until_another_one_runs(stateful, expired) -> None:
    db = build.service("db", labels={STACK: "s", STATEFUL: stateful})
    ended = TaskState.SHUTDOWN
    tasks = [build.task(db, id=f"t{n}", state=ended, desired=ended) for n in range(3)]
    tasks[0] = replace(tasks[0], status=TaskStatus(state=ended, ran_s=60))
    slot = slot_of(db, *tasks, build.task(db, id="next"))
    assert [task.id for task in expired_tasks(slot, 1, 0)] == expired


def test_a_release_that_keeps_crashing_leaves_the_files_of_the_one_before() -> None:
    labels, ended = {STACK: "s", STATEFUL: "on"}, TaskState.SHUTDOWN
    good, broken = (build.service("db", labels=labels, image=f"db:{n}") for n in (1, 2))
    first = replace(build.task(good, desired=ended), status=TaskStatus(state=ended, ran_s=600))
    crashed = [
        build.task(broken, id=f"t{n}", state=TaskState.FAILED, desired=ended) for n in range(9)
    ]
    slot = slot_of(good, first, *crashed, build.task(broken, id="next", state=TaskState.RUNNING))
    assert expired_tasks(slot, 5, 0) == list(slot.tasks[1:6])


@pytest.mark.parametrize(
    ("limit", "expired"), [(3, ["t1", "t2"]), (1, [f"t{n}" for n in range(5)])]
)
def test_a_task_that_has_outlived_a_crashing_release_stays_for_its_logs(limit, expired) -> None:
    def crashed(number: int, minute: int) -> Task:
        time = dt.datetime(2026, 1, 1, 0, minute, tzinfo=dt.UTC)
        status = TaskStatus(state=TaskState.FAILED, timestamp=time)
        return build.task(web, id=f"t{number}", status=status, desired=TaskState.SHUTDOWN)

    web = build.service("web")
    history = [crashed(number, minute) for number, minute in enumerate([9, 1, 2, 3, 4])]
    slot = slot_of(web, *history, build.task(web, id="next", state=TaskState.RUNNING))
    assert [task.id for task in expired_tasks(slot, limit, 0)] == expired


@pytest.mark.parametrize("limit", [0, 3])
@pytest.mark.parametrize("first", [TaskState.SHUTDOWN, TaskState.RUNNING])
def test_attempts_that_never_start_leave_the_last_task_that_has(limit, first) -> None:
    web, ended = build.service("web"), TaskState.SHUTDOWN
    old = build.task(web, id="old", state=first, desired=first)
    crashed = build.task(web, id="crashed", state=TaskState.FAILED, desired=ended)
    attempts = [
        build.task(web, id=f"t{n}", state=TaskState.REJECTED, desired=ended) for n in range(5)
    ]
    slot = slot_of(web, old, crashed, *attempts, build.task(web, id="next"))
    expired = [task.id for task in expired_tasks(slot, limit, 0)]
    assert "t0" in expired
    assert "crashed" not in expired
