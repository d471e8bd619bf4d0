"""Tests the events of the last hour that a manager stores."""

import asyncio
import contextlib
import datetime as dt
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from common.model.deployment import Deployment, DeploymentStep
from common.model.node import NodeState
from common.model.service import UpdateStatus
from common.model.task import TaskState
from manager.api.nodes import Nodes
from manager.history.recorder import HistoryRecorder
from manager.history.timeline import AGE_MAX, ENTRIES_MAX, KINDS, TEXT_MAX, Timeline
from manager.raft.keyring import Keyring
from manager.store.store import Store
from tests.support import build
from tests.support.fakes.memory_proposer import LoopClock, MemoryProposer
from tests.support.waiting import until


@pytest.fixture
async def store() -> AsyncIterator[Store]:
    store = Store(LoopClock())
    store.become_leader(MemoryProposer(store))
    yield store
    await store.close()


@pytest.fixture
async def timeline(store: Store) -> AsyncIterator[Timeline]:
    """Return a timeline that reads all new changes before it returns its entries."""
    with store.watch(kinds=KINDS) as watcher:

        class Current(Timeline):
            def __iter__(self):
                for event in watcher.take_events():
                    self.record_event(event)
                return super().__iter__()

        yield Current()


async def put(store, *objects):
    def write(tx):
        for object in objects:
            tx.put(object)

    await store.update(write)


def entries_of(timeline):
    return [(entry.severity, entry.kind, entry.name, entry.text) for entry in timeline]


async def test_the_timeline_records_the_changes_of_a_service(store, timeline):
    web = build.service("web", replicas=3, image="web:1@sha256:" + "a" * 64)
    await put(store, web)
    await put(store, build.service("web", replicas=5, image="web:2"))
    updating = UpdateStatus(state="paused", message="task 1 failed")
    await put(store, replace(store.view().get(type(web), web.id), update_status=updating))
    await put(store, replace(store.view().get(type(web), web.id), pending_delete=True))
    assert entries_of(timeline) == [
        ("info", "service", "web", "created with image web:1"),
        ("info", "service", "web", "image changed from web:1 to web:2"),
        ("info", "service", "web", "scaled from 3 to 5 replicas"),
        ("error", "service", "web", "update paused: task 1 failed"),
        ("info", "service", "web", "removed"),
    ]


async def test_a_pause_is_named_once(store, timeline):
    web = build.service("web")
    await put(store, web)
    paused = UpdateStatus(state="paused", message="update paused due to task 1")
    await put(store, replace(store.view().get(type(web), web.id), update_status=paused))
    assert entries_of(timeline)[-1] == ("error", "service", "web", "update paused due to task 1")


async def test_a_change_by_a_deployment_has_its_number_and_message(store, timeline):
    await put(store, web := build.service("web"))
    step = DeploymentStep(
        name="web", is_changed=True, applied_at=LoopClock().now(), service_id=web.id
    )
    made = Deployment(id="d", stack="s", number=7, state="running", steps=(step,), message="a1b2")
    await put(store, replace(web, spec=replace(web.spec, labels={"a": "b"})), made)
    await put(store, replace(made, state="succeeded"))
    assert entries_of(timeline)[1:] == [("info", "service", "web", "deployment 7: a1b2")]


async def test_the_stored_state_of_a_volume_move_is_not_shown_as_a_service(store, timeline):
    await put(store, replace(build.service("move of volume data"), pending_delete=True))
    assert entries_of(timeline) == []


async def test_the_timeline_counts_repeated_failures(store, timeline):
    service = build.service("web")
    for number in range(3):
        task = build.task(service, slot=1, id=f"t{number}", state=TaskState.RUNNING)
        await put(store, task)
        status = replace(task.status, state=TaskState.FAILED, err="exit code 1")
        await put(store, replace(task, status=status))
    [entry] = timeline
    assert (entry.text, entry.count) == ("a task failed: exit code 1", 3)
    assert entry.id == service.id
    assert timeline.failures == {"web": 3}


async def test_the_start_delay_does_not_depend_on_the_clock_of_the_node(store, timeline):
    task = build.task(build.service("web"), node="m1", state=TaskState.STARTING)
    await put(store, task)
    tomorrow = LoopClock().now() + dt.timedelta(days=1)
    status = replace(task.status, state=TaskState.RUNNING, timestamp=tomorrow)
    await put(store, replace(task, status=status))
    list(timeline)
    assert timeline.start_delay.sum_s < 10


async def test_the_timeline_records_a_lost_node_and_its_return(store, timeline):
    node = build.node("m1")
    await put(store, node)
    await put(store, replace(node, status=replace(node.status, state=NodeState.DOWN)))
    await put(store, node)
    assert entries_of(timeline) == [
        ("info", "node", "m1", "joined the cluster"),
        ("error", "node", "m1", "is down"),
        ("info", "node", "m1", "is ready again"),
    ]


async def test_a_removed_node_has_the_time_of_its_removal(store, timeline):
    """A node is often removed long after its last change."""
    await put(store, build.cluster(), build.node("n1", state=NodeState.DOWN))
    assert len(list(timeline)) == 1
    await asyncio.sleep(2 * AGE_MAX.total_seconds())
    now = LoopClock().now()
    await Nodes(store, LoopClock(), tuple).remove("n1")
    list(timeline)
    timeline.drop_expired(now)
    [entry] = timeline
    assert (entry.text, entry.at >= now) == ("removed from the cluster", True)


async def test_the_timeline_limits_the_number_and_length_of_its_entries(store, timeline):
    node = build.node("m1")
    for number in range(ENTRIES_MAX // 400 + 1):
        nodes = [build.node(f"m{number}-{n}" + "x" * 900) for n in range(400)]
        await put(store, *nodes)
    assert len(list(timeline)) == ENTRIES_MAX
    err = "x" * 4096
    await put(store, node)
    await put(store, replace(node, status=replace(node.status, state=NodeState.DOWN, message=err)))
    assert len(list(timeline)[-1].text) == TEXT_MAX


async def test_the_timeline_removes_old_entries(store, timeline):
    await put(store, build.node("m1"))
    [entry] = timeline
    timeline.drop_expired(entry.at + AGE_MAX)
    assert list(timeline) == [entry]
    timeline.drop_expired(entry.at + AGE_MAX + dt.timedelta(seconds=1))
    assert list(timeline) == []
    await put(store, build.node("m2"))
    [entry] = timeline
    timeline.drop_expired(entry.at - dt.timedelta(days=1))  # the clock was set back
    assert list(timeline) == []


@contextlib.asynccontextmanager
async def running(recorder):
    await recorder.load()
    async with asyncio.TaskGroup() as group:
        task = group.create_task(recorder.run())
        await asyncio.sleep(0)  # the recorder stores the version at which it begins
        yield
        task.cancel()


async def recorded(recorder, count):
    await until(lambda: len(list(recorder.timeline)) >= count)


async def test_the_timeline_is_kept_over_a_restart(store, tmp_path: Path):
    keys = Keyring(tmp_path / "keyring")
    first = HistoryRecorder(
        store=store, clock=LoopClock(), path=tmp_path / "timeline", keyring=keys
    )
    async with running(first):
        await put(store, build.node("first-machine"))
        await recorded(first, 1)
    await put(store, build.node("m2"))  # at this moment, no recorder runs

    assert b"first-machine" not in (tmp_path / "timeline").read_bytes()
    second = HistoryRecorder(
        store=store, clock=LoopClock(), path=tmp_path / "timeline", keyring=keys
    )
    async with running(second):
        await recorded(second, 2)
    assert [entry.name for entry in second.timeline] == ["first-machine", "m2"]


async def test_a_failure_counts_once_if_a_reader_has_caught_up_before_a_restart(store, tmp_path):
    keys = Keyring(tmp_path / "keyring")
    await put(store, build.cluster())
    for number in (1, 2):
        recorder = HistoryRecorder(
            store=store, clock=LoopClock(), path=tmp_path / "timeline", keyring=keys
        )
        recorder.catch_up()  # a request can come before the recorder runs
        async with running(recorder):
            task = build.task(build.service("web"), id=f"t{number}", state=TaskState.FAILED)
            await put(store, task)
            recorder.catch_up()
            assert [entry.count for entry in recorder.timeline] == [number]


async def test_a_failed_save_of_the_timeline_is_repeated(
    store, tmp_path: Path, monkeypatch, caplog
):
    """The timeline is saved as soon as the disk works again, even if nothing has changed since."""
    monkeypatch.setattr("manager.history.recorder.SAVE_EVERY_S", 0.01)
    path = tmp_path / "missing" / "timeline"
    async with running(
        HistoryRecorder(
            store=store, clock=LoopClock(), path=path, keyring=Keyring(tmp_path / "keyring")
        )
    ):
        await put(store, build.node("m1"))
        async with asyncio.timeout(10):
            await until(lambda: "cannot save the timeline" in caplog.text)
            path.parent.mkdir()
            await until(path.exists)


async def test_a_damaged_timeline_is_replaced_by_an_empty_timeline(store, tmp_path: Path, caplog):
    (tmp_path / "timeline").write_bytes(b"\x93\x01")
    recorder = HistoryRecorder(
        store=store, clock=LoopClock(), path=tmp_path / "timeline", keyring=Keyring(tmp_path / "k")
    )
    async with running(recorder):
        await put(store, build.node("m1"))
        await recorded(recorder, 1)
    assert "is damaged (it cannot be decrypted)" in caplog.text
    assert (tmp_path / "timeline.damaged").read_bytes() == b"\x93\x01"
    assert "Raft log" not in caplog.text
