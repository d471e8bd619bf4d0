"""Tests which ports a new task has to open, by the tasks that its service has had."""

import datetime as dt

import pytest
from msgspec.structs import replace

from common.health.listening_ports import lasting
from common.model.base import Version
from common.model.service import UpdateStatus
from common.model.task import ContainerSpec, PortConfig, Task, TaskState
from manager.scheduler.awaited_ports import choose_awaited_ports
from manager.verdicts.task_waits import closed_port_warnings
from tests.support import build
from tests.support.fakes.counted_reads import count_reads
from tests.support.fakes.memory_proposer import memory_store

WEB = replace(build.service("web"), previous_spec=build.service("web", image="old").spec)


def task(image, listening=None, *, awaited=(), slot=1):
    """Return a task that runs, or without `listening` one that has crashed during its start."""
    state = TaskState.FAILED if listening is None else TaskState.RUNNING
    made = build.task(WEB, state=state)
    return replace(
        made,
        slot=slot,
        node_id="m1",
        spec=build.task_spec(container_spec=ContainerSpec(image=image)),
        spec_version=Version(index=100 + ("old", "new", "bad").index(image)),
        status=replace(made.status, listening_ports=listening),
        awaited_ports=awaited,
    )


async def view_with(tasks, service=WEB):
    store = memory_store()
    await store.update(lambda tx: tx.put(service))
    for number, one in enumerate(tasks, 1):
        created_at = one.created_at + dt.timedelta(seconds=number)
        stored = replace(one, id=f"old{number}", created_at=created_at)
        await store.update(lambda tx, stored=stored: tx.put(stored))
    return store.view()


@pytest.mark.parametrize(
    ("earlier", "expected"),
    [
        pytest.param([], (), id="a new service"),
        pytest.param([task("old", (80, 81))], (80, 81), id="an update"),
        pytest.param([task("old")], (), id="a predecessor that has reported nothing"),
        pytest.param([task("old", (80,), slot=2)], (), id="a new replica"),
        pytest.param([task("new", (80,))], (), id="a restart"),
        pytest.param([task("new", awaited=(80,))], (80,), id="a second attempt"),
        pytest.param([task("new", (80,)), task("bad", (81,))], (80,), id="a rollback"),
        pytest.param(
            [task("new", (80,)), task("bad", awaited=(80,))], (80,), id="a rollback after a crash"
        ),
        pytest.param(
            [task("old", (80, 81)), task("new", (80,), awaited=(80, 81), slot=2)],
            (80,),
            id="a port that another replica has waited for in vain",
        ),
        pytest.param(
            [
                task("old", (80,)),
                task("new", (), awaited=(80,), slot=2),
                task("new", (80,), awaited=(80,), slot=3),
            ],
            (80,),
            id="a port that only one replica has not opened",
        ),
        pytest.param(
            [task("old", (80,)), task("bad", (), awaited=(80,), slot=2)],
            (80,),
            id="a port that another release has not opened",
        ),
    ],
)
async def test_a_task_awaits_what_its_slot_has_listened_at(earlier, expected):
    assert choose_awaited_ports(await view_with(earlier), task("new")) == expected


@pytest.mark.parametrize(
    ("port", "expected"),
    [
        pytest.param(PortConfig(target_port=80), (80,), id="one of two"),
        pytest.param(PortConfig(target_port=8080), (), id="a new port"),
        pytest.param(PortConfig(target_port=80, protocol="udp"), (), id="UDP"),
        pytest.param(PortConfig(target_port=5005), (80, 9100), id="only a debugger"),
        pytest.param(PortConfig(target_port=80, publish_mode="host"), (80, 9100), id="mode host"),
    ],
)
async def test_visitors_of_a_published_port_wait_for_no_other_port(port, expected):
    service = replace(WEB, spec=build.service("web", ports=[port]).spec)
    view = await view_with([task("old", (80, 9100))], service)
    assert choose_awaited_ports(view, task("new")) == expected


@pytest.mark.parametrize("opened", [(), (80,)])
async def test_only_the_tasks_of_the_own_slot_are_read(monkeypatch, opened):
    others = [task("new", opened, awaited=(80,), slot=slot) for slot in range(2, 100)]
    view = await view_with([task("old", (80,)), *others])
    reads = count_reads(monkeypatch)
    assert choose_awaited_ports(view, task("new")) == opened
    assert reads[Task] == 1


async def test_a_port_that_was_not_opened_again_is_named():
    view = await view_with([task("new", (80,), awaited=(80, 81)), task("new", awaited=(82,))])
    assert list(closed_port_warnings(view, ["web"])) == [
        "web no longer takes connections at port 81"
    ]


def test_random_ports_and_those_of_debuggers_do_not_last():
    assert lasting([8080, 5005, 9229, 41234, 40000, 50051], {40000}) == (8080, 40000, 50051)


@pytest.mark.parametrize(("state", "expected"), [(None, ()), ("rollback_started", (80,))])
async def test_without_a_previous_spec_only_a_rollback_waits(state, expected):
    status = state and UpdateStatus(state=state)
    service = replace(WEB, previous_spec=None, update_status=status)
    view = await view_with([task("new", (80,)), task("bad", awaited=(80,))], service)
    assert choose_awaited_ports(view, task("new")) == expected
