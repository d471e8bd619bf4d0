"""Tests requests of nodes for addresses of plain containers."""

import asyncio
import random

import pytest
from msgspec.structs import replace

from common.clock import SystemClock
from common.errors import Conflict
from common.ids import IdGenerator
from common.model.network import Network
from common.model.network_attachment import ContainerAttachment
from common.model.node import Node
from common.protocol.network_attachments import Attach, AttachFailed, Detach
from common.wire.message_stream import StreamClosed
from manager.api.networks import Networks
from manager.api.nodes import Nodes
from manager.dispatcher import node_status
from manager.dispatcher.requests.network_attachments import (
    PER_TX,
    QUEUED_MAX,
    AttachmentQueue,
    store_attachments,
)
from manager.store.store import Store
from tests.support import build
from tests.support.fakes.memory_proposer import memory_store


async def cluster() -> Store:
    store = memory_store()
    made = [
        build.network("open", attachable=True),
        build.network("closed"),
        build.node("a", index=1),
        build.node("b", index=2),
        build.cluster(),
    ]
    await store.update(lambda tx: [tx.put(item) for item in made])
    return store


def attach_request(number: int, network: str = "open", **more: str) -> Attach:
    id = f"{number:025}"
    return Attach(id=id, network=network, container_id="c" * 64, name=more.get("name", "box"))


async def send(store: Store, node: str, *asked: Attach | Detach) -> list[str]:
    refused = await store.update(lambda tx: store_attachments(tx, [(node, item) for item in asked]))
    assert all(to == node and isinstance(item, AttachFailed) for to, item in refused)
    return [f"{item.status} {item.error}" for _, item in refused]


def nodes_by_attachment(store: Store) -> dict[str, str]:
    return {item.id[-1]: item.node_id for item in store.view().find(ContainerAttachment)}


async def test_only_attachable_networks_accept_plain_containers() -> None:
    store = await cluster()
    assert (
        await send(
            store,
            "a",
            attach_request(1),
            attach_request(2, "network-open"),
            attach_request(3, "network-o"),
        )
        == []
    )
    refused = await send(
        store,
        "a",
        attach_request(4, "closed"),
        attach_request(5, "nosuch"),
        attach_request(6, name="a b"),
    )
    assert [line.split(":")[0] for line in refused] == [
        "403 Could not attach to network closed",
        "404 network nosuch not found",
        f"400 attachment {6:025} has an invalid name",
    ]
    assert "network closed not manually attachable" in refused[0]
    assert nodes_by_attachment(store) == {"1": "a", "2": "a", "3": "a"}


async def test_requests_with_a_huge_address_or_network_name_are_refused() -> None:
    store = await cluster()
    long = (replace(attach_request(1), address="1" * 8_000_000), attach_request(2, "n" * 8_000_000))
    assert [line[:4] for line in await send(store, "a", *long)] == ["400 "] * 2


async def test_only_the_node_of_an_attachment_can_change_or_remove_the_attachment() -> None:
    store = await cluster()
    await send(store, "a", attach_request(1), attach_request(1, name="other"))
    assert [item.name for item in store.view().find(ContainerAttachment)] == ["other"]
    assert len(await send(store, "b", attach_request(1))) == 1
    await send(store, "b", Detach(ids=(f"{1:025}",)))
    assert nodes_by_attachment(store) == {"1": "a"}
    await send(store, "a", Detach(ids=(f"{1:025}",)), Detach(ids=("gone",)))
    assert nodes_by_attachment(store) == {}


async def test_a_lost_or_removed_node_releases_the_addresses_of_its_containers() -> None:
    store, now = await cluster(), SystemClock().now()
    for gone in (
        lambda: store.update(lambda tx: node_status.set_down_on_leave(tx, "a", now)),
        lambda: store.update(lambda tx: node_status.mark_tasks_orphaned(tx, "a", now)),
        lambda: Nodes(store, SystemClock(), tuple).remove("a", force=True),
    ):
        await send(store, "a", attach_request(1))
        await send(store, "b", attach_request(2))
        await gone()
        assert nodes_by_attachment(store) == {"2": "b"}
    assert store.view().get(Node, "a") is None


async def test_a_network_that_plain_containers_use_cannot_be_removed() -> None:
    store = await cluster()
    await send(store, "a", attach_request(1))
    networks = Networks(store, IdGenerator(random.Random(1)))
    assert [net.spec.name for net in networks.list([True])] == ["closed"]
    with pytest.raises(Conflict, match="in use by container box on node a"):
        await networks.remove("open")
    await send(store, "a", Detach(ids=(f"{1:025}",)))
    await networks.remove("open")
    found = store.view().get(Network, "network-open")
    assert found is None or found == replace(found, pending_delete=True)


async def test_an_attachment_without_a_free_address_is_reported_and_deleted() -> None:
    store, told = await cluster(), list[tuple[str, str]]()
    intake = AttachmentQueue(store, lambda node, failed: told.append((node, failed.error)))
    async with asyncio.TaskGroup() as group:
        writer = group.create_task(intake.run())
        for number in range(3):
            intake.enqueue("a", attach_request(number))
        await asyncio.sleep(1)
        assert nodes_by_attachment(store) == {"0": "a", "1": "a", "2": "a"}
        full = replace(store.view().find(ContainerAttachment)[1], error="no free address")
        await store.update(lambda tx: tx.put(full))
        intake.observe(full)
        await asyncio.sleep(1)
        assert (nodes_by_attachment(store), told) == (
            {"0": "a", "2": "a"},
            [("a", "no free address")],
        )
        writer.cancel()


async def test_a_node_with_too_many_attach_requests_loses_its_session() -> None:
    intake = AttachmentQueue(await cluster(), lambda *_: None)
    with pytest.raises(StreamClosed):
        intake.enqueue("a", Detach(ids=("x",) * (PER_TX + 1)))
    for number in range(QUEUED_MAX):
        intake.enqueue("a", attach_request(number))
    with pytest.raises(StreamClosed):
        intake.enqueue("a", attach_request(0))
