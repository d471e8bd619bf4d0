"""Tests the marks of volumes, and how a node reports its volumes."""

import asyncio
import contextlib
import errno
import json
import random
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from aiohttp.test_utils import make_mocked_request
from msgspec.structs import replace

from common.clock import SystemClock
from common.disk import atomic_files
from common.errors import Conflict, NotFound, ShoalError, Unavailable
from common.model.node import NodeDescription
from common.protocol import validate_agent_reports
from common.protocol.dispatcher import Hello
from common.protocol.local_volumes import (
    FETCH,
    MARK,
    OFFER,
    PLACE,
    REMOVE,
    SET_ASIDE,
    SWAP,
    ReportedVolume,
    VolumeCopyMetadata,
    VolumeReport,
    VolumesChanged,
)
from node.api.server.route import CLIENT_API_VERSION
from node.api.system.prune import PruneRoutes
from tests.unit.worker.volumes.volume_node import Node
from worker.agent import session
from worker.engine.events import EventBus
from worker.prune_protection import ResourcesUsedByTasks
from worker.volumes import change_reports, request_handler
from worker.volumes.change_reports import REPORT_MAX, VolumeReportFeed
from worker.volumes.directories import VolumeDirectories
from worker.volumes.per_copy_metadata_file import KEPT, UNREADABLE

pytestmark = pytest.mark.real_time

OLDER = VolumeCopyMetadata(volume="data", key="k" * 25, node_id="n" * 25, generation=2, latest=3)
NEWER = replace(OLDER, is_kept=True, generation=3)


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Node:
    monkeypatch.setattr(request_handler, "REPORT_PAUSE_S", 0)
    made = await Node(tmp_path / "old", {}).start()
    await made.volumes.create("data")
    return made


def marks(node: Node) -> dict[str, VolumeCopyMetadata | None]:
    with node.handler.report_session() as report:
        return {volume.name: volume.mark for volume in report.volumes}


@contextlib.asynccontextmanager
async def connected(
    node: Node,
) -> AsyncIterator[tuple[VolumeReport, asyncio.Queue[VolumesChanged]]]:
    sent = asyncio.Queue[VolumesChanged]()
    with node.handler.report_session() as hello:
        await node.volumes.create("before-the-welcome")
        async with asyncio.timeout(60), asyncio.TaskGroup() as group:
            task = group.create_task(node.handler.report_changes(sent.put))
            yield hello, sent
            task.cancel()


async def test_a_mark_stays_with_its_files_and_goes_with_them(node: Node) -> None:
    await node.volumes.create("restored")
    wanted = {"data": OLDER, "missing": OLDER, "../old/data": NEWER, "restored": NEWER}
    assert (await node.ask(MARK, marks=wanted)).is_done
    await node.ask(SWAP, "data", new_name="restored", old_name="before")
    await node.ask(SET_ASIDE, "before", new_name="aside")
    assert marks(node) == marks(await node.start()) == {"data": NEWER, "aside": OLDER}

    other = await Node(node.directory.with_name("new"), node.others).start()
    await node.ask(OFFER, "data", peer="new")
    await other.ask(FETCH, "data", peer="old")
    await other.ask(PLACE, "data")
    assert marks(other) == marks(await other.start()) == {"data": KEPT}

    with pytest.raises(Conflict):
        await node.volumes.prune("data")
    await node.volumes.prune("aside")
    await node.volumes.remove("data")
    await node.volumes.create("data")
    assert marks(node) == marks(await node.start()) == {"data": None}


async def test_a_task_keeps_plain_volumes_and_leaves_the_rest_of_the_mark(node: Node) -> None:
    await node.volumes.create("new")
    await node.volumes.create("memory", opts={"type": "tmpfs", "device": "tmpfs"})
    await node.volumes.create()
    by_name = (await node.volumes.create(pending=True))["Name"]
    await node.ask(MARK, marks={"data": OLDER})
    for name in ("data", "new", "memory", by_name):
        await node.volumes.protect_from_prune(name)
    wanted = {"data": replace(OLDER, is_kept=True), "new": KEPT, "memory": None, by_name: KEPT}
    assert marks(node) == marks(await node.start()) == wanted


@pytest.mark.parametrize("in_cluster", [True, False])
async def test_a_cluster_node_keeps_the_volumes_from_before_its_upgrade(
    node: Node, in_cluster: bool, tmp_path: Path
) -> None:
    await node.volumes.create()
    await node.volumes.protect_legacy_volumes(tmp_path / "stamp", in_cluster)
    await node.volumes.create("later")
    await (await node.start()).volumes.protect_legacy_volumes(tmp_path / "stamp", True)
    assert marks(node) == {"data": KEPT if in_cluster else None, "later": None}


async def test_no_prune_takes_a_volume_that_is_marked_while_it_runs(node: Node) -> None:
    async def size(name: str) -> int:
        await node.volumes.protect_from_prune("data")
        return 1

    await node.volumes.create("junk")
    node.volumes.size = size
    engine = SimpleNamespace(volumes=node.volumes, events=EventBus(SystemClock()))
    request = make_mocked_request("POST", "/volumes/prune")
    request[CLIENT_API_VERSION] = (1, 41)
    daemon = SimpleNamespace(engine=engine, task_references=ResourcesUsedByTasks)
    told = json.loads((await PruneRoutes(daemon).volumes(request)).text)
    assert told == {"VolumesDeleted": ["junk"], "SpaceReclaimed": 1, "VolumesKept": ["data"]}


@pytest.mark.parametrize("damage", [(b":2,", b":7,"), (b"{", b"\xff")])
async def test_an_unreadable_mark_only_keeps_its_volume(
    node: Node, damage: tuple[bytes, bytes]
) -> None:
    await node.ask(MARK, marks={"data": OLDER})
    path = node.directory / "data/mark.json"
    path.write_bytes(damaged := path.read_bytes().replace(*damage))
    assert marks(await node.start()) == {"data": UNREADABLE}
    await node.ask(MARK, marks={"data": NEWER})
    assert marks(await node.start()) == {"data": NEWER}
    assert path.with_name("mark.json.damaged").read_bytes() == damaged


async def test_a_full_disk_neither_stops_a_task_nor_exposes_its_volume(node: Node) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    for name in ("new", "done"):
        await node.volumes.create(name)
    await node.ask(MARK, marks={"data": OLDER, "done": KEPT})
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(atomic_files, "replace", refuse)
        await node.volumes.protect_from_prune("new")
        reply = await node.ask(MARK, marks={"data": NEWER, "done": VolumeCopyMetadata()})
    assert "volume data: " in reply.error
    assert "No space" in reply.error
    await node.volumes.prune("done")
    assert marks(node) == {"data": replace(OLDER, is_kept=True), "new": KEPT}
    await node.volumes.protect_from_prune("data")
    assert marks(await node.start()) == {"data": replace(OLDER, is_kept=True), "new": UNREADABLE}


@pytest.mark.parametrize("seed", range(5))
async def test_reports_lead_to_the_state_on_disk_and_never_show_half_a_rename(
    node: Node, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(change_reports, "REPORT_MAX", 3)
    rng, states = random.Random(seed), []
    async with connected(node) as (hello, sent):
        for step in range(80):
            states.append(marks(await Node(node.directory, {}).start()))
            a, b, c = rng.sample(["data", "b", "c", "d"], 3)
            work, *arguments = rng.choice(
                [
                    (node.volumes.create, a),
                    (node.volumes.create, a),
                    (node.volumes.remove, a),
                    (node.volumes.rename, a, b),
                    (node.volumes.swap, a, b, c),
                    (node.volumes.protect_from_prune, a),
                    (node.volumes.set_copy_metadata, a, VolumeCopyMetadata(generation=step)),
                ]
            )
            with contextlib.suppress(NotFound, Conflict):
                await work(*arguments)
        await node.volumes.create("last")
        known = {volume.name: volume.mark for volume in hello.volumes}
        at_the_end = marks(await Node(node.directory, {}).start())
        states.append({name: mark for name, mark in at_the_end.items() if name != "last"})
        while "last" not in known:
            message = await sent.get()
            assert message.inventory is None
            assert len(message.report.volumes) + len(message.report.removed) <= 3
            known |= {volume.name: volume.mark for volume in message.report.volumes}
            known = {n: mark for n, mark in known.items() if n not in message.report.removed}
            assert known in (*states, at_the_end)
    assert known == at_the_end


@pytest.mark.parametrize(
    ("step", "action", "name", "more", "after"),
    [
        ("remove", REMOVE, "data", {}, {"other"}),
        ("rename", SET_ASIDE, "data", {"new_name": "old"}, {"old", "other"}),
        ("rename", SWAP, "data", {"new_name": "other", "old_name": "old"}, {"data", "old"}),
        ("commit_incoming", PLACE, "moved", {}, {"data", "moved", "other"}),
    ],
)
async def test_a_request_that_is_cancelled_during_its_work_on_disk_can_be_repeated(
    node: Node, step: str, action: str, name: str, more: dict[str, str], after: set[str]
) -> None:
    source = await Node(node.directory.with_name("source"), node.others).start()
    await source.volumes.create("moved")
    await source.ask(OFFER, "moved", peer="old")
    await node.ask(FETCH, "moved", peer="source")
    await node.volumes.create("other")
    await node.ask(MARK, marks={"data": NEWER})
    loop, work = asyncio.get_running_loop(), getattr(VolumeDirectories, step)

    async def cancel() -> None:
        asking.cancel()
        await asyncio.sleep(0.01)  # it has to reach the task that does the work

    def interrupted(*arguments: object) -> object:
        asyncio.run_coroutine_threadsafe(cancel(), loop).result()
        return work(*arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(VolumeDirectories, step, interrupted)
        asking = loop.create_task(node.ask(action, name, **more))
        await asyncio.wait([asking])
    assert asking.cancelled()
    assert (await node.ask(action, name, **more)).error == ""
    assert marks(node).keys() == after
    assert marks(node) == marks(await node.start())


async def test_a_copy_that_gets_its_name_back_keeps_its_labels_and_is_kept(node: Node) -> None:
    await node.volumes.create("rows.moved-to-m2", labels={"team": "shop"})
    await node.ask(SWAP, "rows", new_name="rows.moved-to-m2", old_name="rows.before-undo")
    assert node.volumes.get_record("rows").labels == {"team": "shop"}
    assert marks(node)["rows"] == KEPT


async def test_many_changes_come_in_bounded_reports_or_in_a_new_hello(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(change_reports, "WAITING_MAX", 2 * REPORT_MAX)
    feed, names = VolumeReportFeed(), [f"v{n}" for n in range(2 * REPORT_MAX)]
    with feed.subscribe():
        for name in names:
            feed.record_change({name: ReportedVolume(name=name)})
        assert [volume.name for volume in (await feed.next_report()).volumes] == names[:REPORT_MAX]
        for name in names[1:]:
            feed.record_change({name: None})
        with pytest.raises(Unavailable):
            await feed.next_report()
    with feed.subscribe() as hello:
        assert hello.volumes == (ReportedVolume(name="v0"),)


def test_a_hello_has_room_for_all_volumes_or_the_node_says_why_not() -> None:
    def hello(count: int) -> Hello:
        name = "v" * 60
        volume = ReportedVolume(name=name, stack="s" * 40, mark=replace(NEWER, volume=name))
        report = VolumeReport(volumes=(volume,) * count)
        return Hello(description=NodeDescription(), address="192.0.2.1", volume_report=report)

    session._check_size(hello(50_000))
    validate_agent_reports.check_hello(hello(50_000))
    with pytest.raises(ShoalError, match="200000 named volumes are too many"):
        session._check_size(hello(200_000))


async def test_no_prune_takes_a_volume_with_options(node: Node) -> None:
    await node.volumes.create("disk", opts={"type": "none", "o": "bind", "device": "/srv/db"})
    await node.volumes.protect_from_prune("disk")
    engine = SimpleNamespace(volumes=node.volumes, events=EventBus(SystemClock()))
    request = make_mocked_request("POST", "/volumes/prune")
    request[CLIENT_API_VERSION] = (1, 41)
    await PruneRoutes(SimpleNamespace(engine=engine, task_references=ResourcesUsedByTasks)).volumes(
        request
    )
    assert [volume.name for volume in node.volumes.records()] == ["disk"]
