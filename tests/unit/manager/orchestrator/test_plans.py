"""Tests the plans of the orchestrators, with fixed cases and with random ones."""

import datetime as dt
import itertools
import random
from typing import Any

import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from common.model.base import Version
from common.model.node import Availability, NodeState
from common.model.service import Service, UpdateConfig, UpdateStatus
from common.model.task import SECOND, RestartPolicy, Task, TaskState
from manager.orchestrator.orchestrator import plan_service
from manager.orchestrator.reconcile_state import ServiceContext, Slot, TaskPlan
from manager.orchestrator.replicated import surplus_slots
from manager.orchestrator.task_reaper import expired_tasks
from manager.orchestrator.update import is_in_progress
from manager.store.store import View
from manager.store.tables import Tables
from tests.support import build

NOW = dt.datetime(2024, 1, 1, tzinfo=dt.UTC)
EMPTY = View(Tables(), 0)
NODES = {
    node.id: node
    for node in (
        build.node("n1"),
        build.node("n2"),
        build.node("n3"),
        build.node("drained", availability=Availability.DRAIN),
        build.node("down", state=NodeState.DOWN),
    )
}
OLD = build.task_spec("old")
NEW = build.task_spec("new")


def planned(
    service: Service, tasks: list[Task], now: dt.datetime = NOW
) -> tuple[Service, list[Task], TaskPlan]:
    """Return a service and all its tasks after one pass of the orchestrator."""
    taken = {task.id for task in tasks}  # an earlier pass may have used these ids
    free = (id for n in itertools.count() if (id := f"new-{n:03}") not in taken)
    context = ServiceContext(service=service, node=NODES.get, now=now, new_id=lambda: next(free))
    task_plan = TaskPlan(tasks)
    after = plan_service(context, task_plan, EMPTY, lambda service: service)
    return after, task_plan.tasks(), task_plan


def running_slot(number: int, node: str, **more: Any) -> Slot:
    task = build.task(build.service(), slot=number, node=node, state=TaskState.RUNNING, **more)
    return Slot(number, (task,))


@pytest.mark.parametrize(
    ("slots", "replicas", "removed"),
    [
        pytest.param([(1, "a"), (2, "a"), (3, "b")], 2, {2}, id="on the fullest node"),
        pytest.param([(1, "a"), (2, "b"), (3, "c")], 2, {3}, id="the highest slot of equal nodes"),
        pytest.param(
            [(1, "a"), (2, "a"), (3, "a"), (4, "b")], 2, {3, 2}, id="until all nodes are equal"
        ),
        pytest.param([(1, "a"), (2, ""), (3, "c")], 2, {2}, id="tasks without a node first"),
        pytest.param([(1, ""), (2, ""), (3, "c")], 2, {2}, id="the highest slot without a node"),
        pytest.param([(1, "a")], 0, {1}, id="zero replicas"),
        pytest.param([(1, "a")], 3, set(), id="nothing to remove"),
    ],
)
def test_scaling_down_ends_tasks_on_the_fullest_nodes_first(
    slots: list[tuple[int, str]], replicas: int, removed: set[int]
) -> None:
    """Tasks that do not run end even earlier.

    Among equal nodes, the tasks with the highest slots end first.
    """
    made = [
        running_slot(number, node)
        if node
        else Slot(number, (build.task(build.service(), slot=number),))
        for number, node in slots
    ]
    assert {slot.key for slot in surplus_slots(made, replicas)} == removed


@pytest.mark.parametrize(
    ("replicas", "left"),
    [(5, "a1 a1 a2 b1 b1"), (4, "a1 a2 b1 b1"), (3, "a1 a2 b1"), (2, "a1 b1"), (1, "a1")],
)
def test_after_scaling_down_tasks_are_still_spread_over_zones_and_nodes(
    replicas: int, left: str
) -> None:
    nodes = ["a1", "a1", "a1", "a2", "b1", "b1", "a2"]
    made = [running_slot(number, node) for number, node in enumerate(nodes, 1)]
    gone = surplus_slots(made, replicas, lambda node: (node[0],))
    stay = sorted(slot.latest_task.node_id for slot in made if slot not in gone)
    assert " ".join(stay) == left


def test_scaling_down_a_packed_service_empties_nodes() -> None:
    made = [running_slot(n, node) for n, node in enumerate(["a", "a", "a", "b", "c", "c"], 1)]
    assert {slot.key for slot in surplus_slots(made, 3, pack=True)} == {4, 5, 6}


@pytest.mark.parametrize(
    ("states", "limit", "attempts", "left"),
    [
        pytest.param("ddddR", 5, 0, 5, id="at the limit"),
        pytest.param("ddddddR", 5, 0, 5, id="over the limit"),
        pytest.param("ddddddR", -1, 0, 7, id="a negative limit keeps all"),
        pytest.param("ddddddR", 2, 5, 6, id="restart attempts are kept"),
        pytest.param("dddR", 0, 0, 1, id="a limit of zero"),
        pytest.param("dddP", 0, 0, 2, id="the last task stays while the new task starts"),
        pytest.param("ddd", 0, 0, 1, id="a slot without a live task keeps the last task"),
    ],
)
def test_a_slot_keeps_only_a_limited_number_of_ended_tasks(
    states: str, limit: int, attempts: int, left: int
) -> None:
    """The oldest ended tasks of a slot are removed, except those that count as restart attempts."""
    service = build.service()
    kinds = {
        "d": (TaskState.FAILED, TaskState.SHUTDOWN),
        "R": (TaskState.RUNNING, TaskState.RUNNING),
        "P": (TaskState.PENDING, TaskState.RUNNING),
    }
    tasks = tuple(
        build.task(service, id=f"t{i}", state=kinds[kind][0], desired=kinds[kind][1])
        for i, kind in enumerate(states)
    )
    gone = expired_tasks(Slot(1, tasks), limit, attempts)
    assert gone == list(tasks[: len(tasks) - left])


# Properties

configs = st.builds(
    UpdateConfig,
    parallelism=st.sampled_from([None, 0, 1, 2]),
    delay=st.sampled_from([0, SECOND]),
    monitor=st.sampled_from([0, 5 * SECOND]),
    failure_action=st.sampled_from(["pause", "continue", "rollback"]),
    max_failure_ratio=st.sampled_from([0.0, 0.5, 1.0]),
    order=st.sampled_from(["stop-first", "start-first"]),
)
policies = st.builds(
    RestartPolicy,
    condition=st.sampled_from(["any", "none", "on-failure"]),
    delay=st.sampled_from([0, 5 * SECOND]),
    max_attempts=st.sampled_from([0, 1, 2]),
)


@st.composite
def services(draw: st.DrawFn) -> Service:
    service = build.service(
        replicas=draw(st.integers(0, 5)), update=draw(configs), task=NEW, spec_version=2
    )
    policy = draw(policies)
    spec = replace(service.spec, task_template=replace(NEW, restart_policy=policy))
    old = replace(spec, task_template=replace(OLD, restart_policy=policy))
    state = draw(st.sampled_from(["", "updating", "paused", "completed", "rollback_started"]))
    status = UpdateStatus(state=state, started_at=NOW - dt.timedelta(seconds=30))
    return replace(service, spec=spec, previous_spec=old, update_status=status if state else None)


@st.composite
def tasks_of(draw: st.DrawFn, service: Service, nodes: list[str]) -> list[Task]:
    previous = service.previous_spec
    assert previous is not None
    tasks = []
    for number in range(draw(st.integers(0, 10))):
        new = draw(st.booleans())
        state = draw(st.sampled_from(list(TaskState)))
        state = TaskState.ORPHANED if state is TaskState.REMOVE else state
        desired = [TaskState.READY, TaskState.RUNNING, TaskState.SHUTDOWN, TaskState.REMOVE]
        age = dt.timedelta(seconds=draw(st.integers(0, 60)))
        tasks.append(
            build.task(
                service,
                id=f"t{number:02}",
                slot=draw(st.integers(1, 6)),
                node="" if state < TaskState.ASSIGNED else draw(st.sampled_from(nodes)),
                state=state,
                desired=draw(st.sampled_from(desired)),
                spec=(service.spec if new else previous).task_template,
                spec_version=Version(index=2 if new else 1),
                created_at=NOW - age,
                updated_at=NOW - age / 2,
                start_after=draw(st.sampled_from([None, NOW, NOW + dt.timedelta(seconds=3)])),
            )
        )
    return tasks


cases = services().flatmap(
    lambda service: st.tuples(
        st.just(service), tasks_of(service, ["n1", "n2", "n3", "drained", "down", "gone"])
    )
)
QUICK = settings(max_examples=300, deadline=None)


@pytest.mark.sweep
@QUICK
@given(cases)
def test_repeated_plans_soon_change_nothing_more(case: tuple[Service, list[Task]]) -> None:
    """After four passes at the same time, the fifth changes nothing."""
    service, tasks = case
    for _ in range(4):
        service, tasks, task_plan = planned(service, tasks)
    before = service
    service, tasks, task_plan = planned(service, tasks)
    assert not task_plan.changed
    assert service == before
    assert task_plan.wake_at is None or task_plan.wake_at > NOW


@pytest.mark.sweep
@QUICK
@given(cases)
def test_without_an_update_a_second_pass_changes_nothing(case: tuple[Service, list[Task]]) -> None:
    """The loops do not check their own changes again, except during an update."""
    service, tasks = case
    after, tasks, first = planned(service, tasks)
    assume(not is_in_progress(after) and after == service)
    tasks = [replace(task, updated_at=NOW) if task.id in first.changed else task for task in tasks]
    again, _, second = planned(after, tasks)
    assert not second.changed
    assert again == after
    assert second.wake_at is None or (first.wake_at is not None and first.wake_at <= second.wake_at)


@pytest.mark.sweep
@QUICK
@given(cases, st.randoms(use_true_random=False))
def test_a_plan_does_not_depend_on_the_order_of_the_tasks(
    case: tuple[Service, list[Task]], rng: random.Random
) -> None:
    service, tasks = case
    shuffled = rng.sample(tasks, len(tasks))
    first, second = planned(service, tasks), planned(service, shuffled)
    assert first[0] == second[0]
    assert first[2].changed == second[2].changed


@QUICK
@given(cases)
def test_desired_states_only_move_forward(case: tuple[Service, list[Task]]) -> None:
    service, tasks = case
    before = {task.id: task for task in tasks}
    for task in planned(service, tasks)[1]:
        old = before.get(task.id)
        if old is not None:
            assert task.desired_state >= old.desired_state
            assert replace(task, desired_state=old.desired_state) == old


@QUICK
@given(cases)
def test_a_service_never_fills_more_slots_than_it_has_replicas(
    case: tuple[Service, list[Task]],
) -> None:
    """Each slot gets at most one new task in a pass."""
    service, tasks = case
    before = {slot.key: len(slot.active) for slot in TaskPlan(tasks).slots().values()}
    service, tasks, task_plan = planned(service, tasks)
    replicas = service.spec.mode.replicated
    assert replicas is not None
    assert replicas.replicas is not None
    filled = [slot for slot in task_plan.slots().values() if slot.active]
    assert len(filled) <= replicas.replicas
    assert all(len(slot.active) <= before.get(slot.key, 0) + 1 for slot in filled)


def _up(slots: dict[Any, Slot]) -> set[Any]:
    return {
        key
        for key, slot in slots.items()
        if any(task.status.state is TaskState.RUNNING for task in slot.active)
    }


@QUICK
@given(
    services(),
    st.lists(
        st.tuples(st.booleans(), st.sampled_from([TaskState.RUNNING, TaskState.STARTING])),
        min_size=5,
        max_size=5,
    ),
)
def test_an_update_stops_no_more_tasks_than_its_parallelism_allows(
    service: Service, kinds: list[tuple[bool, TaskState]]
) -> None:
    """Tasks that are down already count, too."""
    previous = service.previous_spec
    assert previous is not None
    spec = build.service(replicas=5).spec
    service = replace(service, spec=replace(service.spec, mode=spec.mode))
    tasks = [
        build.task(
            service,
            id=f"t{slot}",
            slot=slot,
            node="n1",
            state=state,
            spec=(service.spec if new else previous).task_template,
            spec_version=Version(index=2 if new else 1),
            created_at=NOW - dt.timedelta(seconds=5),
            updated_at=NOW - dt.timedelta(seconds=5),
        )
        for slot, (new, state) in enumerate(kinds, start=1)
    ]
    before = _up(TaskPlan(tasks).slots())
    after = _up(planned(service, tasks)[2].slots())
    assert service.spec.update_config is not None
    parallelism = service.spec.update_config.parallelism
    if service.update_status is not None and "rollback" in service.update_status.state:
        parallelism = 1  # the default, because the rollback has its own configuration
    limit = 1 if parallelism is None else parallelism
    if limit:
        assert len(before - after) <= limit
        busy = sum(new and state is TaskState.STARTING for new, state in kinds)
        assert len(before - after) <= max(limit - busy, 0)


def test_start_first_keeps_the_old_task_while_the_new_task_starts() -> None:
    service = build.service(
        replicas=1, task=NEW, update=UpdateConfig(order="start-first"), spec_version=2
    )
    old = build.task(
        service, node="n1", state=TaskState.RUNNING, spec=OLD, spec_version=Version(index=1)
    )
    _, tasks, _ = planned(service, [old])
    assert [task.desired_state for task in tasks] == [TaskState.RUNNING, TaskState.RUNNING]


@pytest.mark.parametrize(
    ("states", "kept"),
    [
        pytest.param(
            [TaskState.RUNNING, TaskState.PENDING], [True, False], id="the newer task has no node"
        ),
        pytest.param(
            [TaskState.RUNNING, TaskState.STARTING],
            [True, False],
            id="the newer task does not run yet",
        ),
        pytest.param([TaskState.PENDING], [False], id="the only task has no node"),
        pytest.param([TaskState.STARTING], [True], id="the only task will run soon"),
    ],
)
def test_start_first_keeps_only_old_tasks_that_run_or_will_run_soon(
    states: list[TaskState], kept: list[bool]
) -> None:
    """An update with start-first ends tasks of an earlier update, and tasks without a node."""
    update = UpdateConfig(order="start-first")
    service = build.service(replicas=1, task=NEW, update=update, spec_version=9)
    old = [
        build.task(
            service,
            id=f"t{number}",
            node="" if state is TaskState.PENDING else "n1",
            state=state,
            spec=OLD,
            spec_version=Version(index=number),
        )
        for number, state in enumerate(states, start=1)
    ]
    _, tasks, _ = planned(service, old)
    wanted = {task.id: task.desired_state is TaskState.RUNNING for task in tasks}
    assert [wanted[task.id] for task in old] == kept
    assert len(tasks) == len(old) + 1
