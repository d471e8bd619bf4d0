"""Tests that the copy of a move that was given up does not stay on a node that was away."""

import asyncio
import contextlib
import random
from pathlib import Path
from types import SimpleNamespace

from msgspec.structs import replace

from common.ids import IdGenerator
from common.model.service import VolumeMove
from manager.dispatcher.requests.pending import PendingRequests
from manager.dispatcher.requests.volume_requests import VolumeRequests
from manager.volume_operations.abandoned_copies import AbandonedCopies
from tests.support import build
from tests.support.fakes.memory_proposer import memory_store
from worker.volumes.change_reports import VolumeReportFeed
from worker.volumes.directories import incoming_move_directory
from worker.volumes.request_handler import VolumeRequestHandler

OPEN, GIVEN_UP = "a" * 25, "z" * 25


async def test_only_copies_without_a_stored_move_are_deleted(tmp_path: Path) -> None:
    directories = [incoming_move_directory(tmp_path, id) for id in (OPEN, f"{OPEN}2", GIVEN_UP)]
    for directory in directories:
        directory.mkdir()
    move = VolumeMove(
        id=OPEN, volume="data", source="n1", destination="n2", old_name="old", state="placing"
    )
    store = memory_store()
    await store.update(lambda tx: tx.put(replace(build.service(), volume_move=move)))
    volumes = SimpleNamespace(root=tmp_path, records=list, feed=VolumeReportFeed())
    node = VolumeRequestHandler(volumes, None, SimpleNamespace(revoke_access=lambda _: None), None)
    asked = asyncio.Queue()
    table = PendingRequests(lambda _, sent: not asked.put_nowait(sent))
    requests = VolumeRequests(IdGenerator(random.Random(1)), table)

    async def report(message) -> None:
        requests.on_copies_reported("n2", message.copies)

    async def answer(reply) -> None:
        table.on_reply("n2", reply)

    async with asyncio.TaskGroup() as group, contextlib.AsyncExitStack() as stack:
        stack.enter_context(node.report_session())
        running = [
            group.create_task(AbandonedCopies(store, requests).run()),
            group.create_task(node.report_changes(report)),
        ]
        await node.serve(await asked.get(), answer)
        for task in running:
            task.cancel()
    assert [directory.exists() for directory in directories] == [True, True, False]
