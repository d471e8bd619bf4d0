"""Tests which local volumes a node has, and which services use them."""

import asyncio
import random

import pytest

from common.errors import Conflict, Unavailable
from common.ids import IdGenerator
from common.model.backups import Repository
from common.model.mounts import Mount
from common.model.task import ContainerSpec, TaskSpec
from common.protocol.backups import RESTORE, BackupTask
from common.protocol.dispatcher import LogEnd
from common.protocol.local_volumes import (
    BACKUPS,
    CANCEL,
    LIST,
    SWAP,
    LocalVolume,
    VolumeReply,
    VolumeRequest,
)
from manager.dispatcher.requests.pending import PendingRequests
from manager.dispatcher.requests.volume_requests import VolumeRequests
from manager.volume_operations.node_volumes import services_using_volume
from tests.support import build
from tests.support.fakes.memory_proposer import memory_store
from worker.agent.session import REQUEST_LIMITS

ASKED = VolumeRequest(request_id="", action=LIST)


class Node:
    """Plays the agent of node n1."""

    def __init__(self) -> None:
        self.sent: list[VolumeRequest] = []
        self.connected = True
        self.table = PendingRequests(self._send)
        self.requests = VolumeRequests(IdGenerator(random.Random(1)), self.table)

    def _send(self, node_id: str, request: VolumeRequest) -> bool:
        self.sent.append(request)
        return self.connected

    async def send_request(self) -> tuple["asyncio.Task[VolumeReply]", str]:
        task = asyncio.get_running_loop().create_task(self.requests.request("n1", ASKED))
        await asyncio.sleep(0)
        return task, self.sent[-1].request_id


async def test_a_volume_request_returns_the_last_reply_of_its_node() -> None:
    node = Node()
    task, id = await node.send_request()
    volumes = (LocalVolume(name="data", size=7),)
    node.table.on_reply("n2", VolumeReply(request_id=id, is_done=True))  # this node got no request
    node.table.on_reply("n1", VolumeReply(request_id=id, copied_bytes=1))
    await asyncio.sleep(0)
    node.table.on_reply("n1", VolumeReply(request_id=id, is_done=True, volumes=volumes))
    assert (await task).volumes == volumes
    assert [request.action for request in node.sent] == [LIST]


async def test_the_last_reply_counts_even_if_the_session_ends_right_after_it() -> None:
    node = Node()
    task, id = await node.send_request()
    node.table.on_reply("n1", VolumeReply(request_id=id, is_done=True))
    node.table.on_disconnected("n1")
    assert (await task).is_done


async def test_many_restores_and_swaps_leave_a_node_room_for_other_requests() -> None:
    node = Node()
    task = BackupTask(action=RESTORE, repository=Repository(address="/backups", password="x"))
    restore = VolumeRequest(request_id="", action=BACKUPS, backup=task)
    wanted = [*[restore] * 40, *[VolumeRequest(request_id="", action=SWAP)] * 40, ASKED]
    replies = asyncio.gather(*(node.requests.request("n1", one) for one in wanted))
    await asyncio.sleep(1)
    assert {one.action for one in node.sent} == {BACKUPS, SWAP, LIST}
    while node.sent:
        assert len(node.sent) < REQUEST_LIMITS[VolumeRequest][0]
        node.table.on_reply("n1", VolumeReply(request_id=node.sent.pop(0).request_id, is_done=True))
        await asyncio.sleep(0.1)
    assert [one.is_done for one in await replies] == [True] * len(wanted)


async def test_a_reply_of_another_kind_is_ignored() -> None:
    node = Node()
    task, id = await node.send_request()
    node.table.on_reply("n1", LogEnd(request_id=id, error="no log"))
    with pytest.raises(Unavailable, match="not answered"):
        await task


async def test_a_volume_request_fails_with_the_reason_of_the_node() -> None:
    node = Node()
    task, id = await node.send_request()
    node.table.on_reply("n1", VolumeReply(request_id=id, error="the disk is full"))
    with pytest.raises(Conflict, match="the disk is full"):
        await task


async def test_a_volume_request_fails_if_its_node_is_not_connected() -> None:
    node = Node()
    task, _ = await node.send_request()
    node.table.on_disconnected("n1")
    with pytest.raises(Unavailable, match="connection to node n1 is lost"):
        await task
    node.connected = False
    with pytest.raises(Unavailable, match="n1 is not connected"):
        await node.requests.request("n1", ASKED)


async def test_a_volume_request_without_an_answer_is_cancelled() -> None:
    node = Node()
    with pytest.raises(Unavailable, match="not answered for 30 s"):
        await node.requests.request("n1", ASKED)
    assert [request.action for request in node.sent] == [LIST, CANCEL]


def with_mount(type: str, source: str) -> TaskSpec:
    mount = Mount(type=type, source=source, target="/data")
    return build.task_spec(container_spec=ContainerSpec(image="db:1", mounts=(mount,)))


async def test_services_that_use_a_volume_of_a_node_are_found() -> None:
    store = memory_store()
    services = {
        "db": build.service("db", task=with_mount("volume", "data")),
        "bind": build.service("bind", task=with_mount("bind", "data")),
        "other": build.service("other", task=with_mount("volume", "logs")),
    }
    for service in services.values():
        task = build.task(service, node="n1")
        await store.update(lambda tx, made=(service, task): [tx.put(one) for one in made])
    assert services_using_volume(store.view(), build.node("n1"), "data") == ("db",)
    assert services_using_volume(store.view(), build.node("n2"), "data") == ()
