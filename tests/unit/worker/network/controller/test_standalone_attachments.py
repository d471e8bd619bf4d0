"""Tests the addresses of a node's own containers on the cluster's networks.

No address may be lost or out of date.
"""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator

import pytest
from msgspec.structs import replace

from common.errors import Forbidden, NotFound, Unavailable
from common.model.network import NetworkSpec
from common.protocol.endpoint_table import (
    NetworkChange,
    NodeLocalNetwork,
    OverlayEndpoint,
    OverlayNetwork,
    Subnet,
    entry_key,
)
from common.protocol.network_attachments import Attach, AttachFailed, Detach, FromAgentAttach
from worker.network.controller.standalone_attachments import ATTACH_TIMEOUT_S, StandaloneAttachments
from worker.network.endpoint_table import EndpointTable
from worker.network.model import Attachment, SandboxSpec

NET = OverlayNetwork(
    id="n1", name="net", vni=1, subnets=(Subnet(subnet="10.0.1.0/24", gateway="10.0.1.1"),)
)
WISH = Attachment(network_id="", network_name="net", aliases=("db",), shared=True)
SPEC = SandboxSpec(id="c" * 64, name="box", attachments=(WISH,))


class World:
    """Sandboxes, and a manager that answers through the endpoint table."""

    def __init__(self) -> None:
        self.node = "me"
        self.table = EndpointTable()
        self.specs: dict[str, SandboxSpec] = {}
        self.sent: list[FromAgentAttach] = []
        self.disconnected: list[tuple[str, str]] = []
        self.refusal: AttachFailed | None = None
        self.attachments = StandaloneAttachments(
            table=self.table,
            specs=self.specs.values,
            node_id=lambda: self.node,
            rng=random.Random(1),
            lost=self.disconnect_container,
        )
        self._session: asyncio.Task[None] | None = None
        self.apply(NET)

    def apply(self, *puts: OverlayNetwork | OverlayEndpoint, removes: tuple[str, ...] = ()) -> None:
        gone = tuple(("endpoint", "n1", id) for id in removes)
        self.table.apply(NetworkChange(puts=puts, removes=gone))
        self.attachments.on_table_change()

    async def send(self, message: FromAgentAttach) -> None:
        self.sent.append(message)
        if isinstance(message, Detach):
            self.apply(removes=message.ids)
        elif self.refusal is not None:
            self.attachments.on_attach_failed(replace(self.refusal, id=message.id))
        else:
            self.apply(self.endpoint(message))

    def endpoint(self, ask: Attach) -> OverlayEndpoint:
        return OverlayEndpoint(
            task_id=ask.id,
            network_id="n1",
            node_id="me",
            address=ask.address or f"10.0.1.{len(self.sent) + 1}",
            mac="02:42:0a:00:01:02",
            task_name=ask.name,
            aliases=ask.aliases,
            active=True,
        )

    async def disconnect_container(self, container_id: str, network_id: str) -> None:
        self.disconnected.append((container_id, network_id))
        del self.specs[container_id]

    async def connect_manager(self) -> None:
        run = self.attachments.run(self.send)
        self._session = asyncio.get_running_loop().create_task(run)
        await asyncio.sleep(0)
        self.attachments.on_table_change()
        await asyncio.sleep(0.1)

    async def disconnect_manager(self) -> None:
        if self._session is not None:
            self._session.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._session

    async def open(self, spec: SandboxSpec = SPEC) -> None:
        async with self.attachments.reserve_addresses(spec) as ready:
            self.specs[spec.id] = ready

    async def settle(self) -> list[str]:
        """Wait a moment, and return the ids of the containers' endpoints."""
        await asyncio.sleep(0.1)
        return [item.task_id for item in self.table.standalone_endpoints("me")]


@pytest.fixture
async def world() -> AsyncIterator[World]:
    world = World()
    yield world
    await world.disconnect_manager()


async def test_a_container_gets_an_overlay_address_and_releases_it_at_its_end(world: World) -> None:
    await world.connect_manager()
    await world.open()
    (item,) = world.specs[SPEC.id].attachments
    assert item.place is not None
    assert (item.network_id, item.place.address) == ("n1", "10.0.1.2/24")
    assert await world.settle() == [item.place.id]
    ask = world.sent[0]
    assert isinstance(ask, Attach)
    assert (ask.name, ask.aliases) == ("box", ("db", "c" * 12))
    world.specs.clear()
    world.attachments.on_sandbox_change()
    assert await world.settle() == []
    assert len(world.sent) == 2


async def test_a_failed_start_releases_the_overlay_address(world: World) -> None:
    await world.connect_manager()
    with pytest.raises(OSError, match="no memory"):
        async with world.attachments.reserve_addresses(SPEC):
            raise OSError("no memory")
    assert await world.settle() == []
    both = replace(SPEC, attachments=(WISH, replace(WISH, network_name="n1")))
    with pytest.raises(Forbidden, match="already exists in network net"):
        await world.open(both)
    assert await world.settle() == []
    world.refusal = AttachFailed(id="", error="network net not manually attachable", status=403)
    with pytest.raises(Forbidden, match="not manually attachable"):
        await world.open()
    assert await world.settle() == []


async def test_without_a_manager_joining_an_overlay_fails_after_a_timeout(world: World) -> None:
    await world.connect_manager()
    await world.open()
    await world.disconnect_manager()
    began = asyncio.get_running_loop().time()
    with pytest.raises(Unavailable, match="managers cannot be reached"):
        await world.open(replace(SPEC, id="d" * 64))
    assert asyncio.get_running_loop().time() - began == pytest.approx(ATTACH_TIMEOUT_S)
    (item,) = world.specs[SPEC.id].attachments
    assert item.place is not None
    later = asyncio.get_running_loop().create_task(world.open(replace(SPEC, id="e" * 64)))
    await asyncio.sleep(1)
    await world.connect_manager()
    await later
    assert len(await world.settle()) == 2
    world.node = ""
    with pytest.raises(NotFound, match="network net not found"):
        await world.open(replace(SPEC, id="f" * 64))


async def test_after_a_crash_only_running_containers_keep_their_addresses(world: World) -> None:
    await world.connect_manager()
    await world.open()
    stale = replace(world.endpoint(Attach(id="s", network="", container_id="", name="x")))
    await world.disconnect_manager()
    world.table.apply(NetworkChange(puts=(stale,)))
    before = len(world.sent)
    await world.connect_manager()
    (item,) = world.specs[SPEC.id].attachments
    assert item.place is not None
    assert await world.settle() == [item.place.id]
    assert world.sent[before:] == [Detach(ids=("s",))]


async def test_a_released_address_of_a_running_container_is_requested_again(world: World) -> None:
    """The managers release the address of a container while they count its node as lost.

    If another container has the address afterwards, this one is disconnected from the network.
    """
    await world.connect_manager()
    await world.open()
    (id,) = await world.settle()
    world.apply(removes=(id,))
    assert await world.settle() == [id]
    last = world.sent[-1]
    assert isinstance(last, Attach)
    assert last.address == "10.0.1.2"
    world.refusal = AttachFailed(id="", error="Address already in use", status=409)
    world.apply(removes=(id,))
    assert await world.settle() == []
    assert world.disconnected == [(SPEC.id, "n1")]


async def test_the_node_chooses_addresses_on_a_swarm_scoped_macvlan_network(world: World) -> None:
    await world.connect_manager()
    made = NodeLocalNetwork(id="n2", spec=NetworkSpec(name="lan", driver="macvlan"))
    world.apply(made)  # type: ignore[arg-type]
    world.endpoint = lambda ask: OverlayEndpoint(  # type: ignore[method-assign]
        task_id=ask.id, network_id="n2", node_id="me", address="", mac="", task_name=ask.name,
        aliases=ask.aliases,
    )  # fmt: skip
    await world.open(replace(SPEC, attachments=(replace(WISH, network_name="lan"),)))
    (item,) = world.specs[SPEC.id].attachments
    assert item.place is not None
    assert (item.network_id, item.network_name, item.place.address) == ("n2", "lan", "")
    assert await world.settle() == [item.place.id]


async def test_a_renamed_container_is_known_to_the_cluster_by_its_new_name(world: World) -> None:
    await world.connect_manager()
    await world.open()
    world.specs[SPEC.id] = replace(world.specs[SPEC.id], name="renamed")
    world.attachments.on_sandbox_change()
    await world.settle()
    assert [item.task_name for item in world.table.standalone_endpoints("me")] == ["renamed"]
    assert entry_key(next(world.table.standalone_endpoints("me")))[2] == world.sent[0].id  # type: ignore[union-attr]


async def test_a_fixed_address_is_released_before_it_is_requested_again(world: World) -> None:
    """The container restarts while no manager is connected."""
    fixed = replace(SPEC, attachments=(replace(WISH, address="10.0.1.9"),))
    await world.connect_manager()
    await world.open(fixed)
    await world.disconnect_manager()
    world.specs.clear()
    world.sent.clear()
    await asyncio.gather(world.open(fixed), world.connect_manager())
    assert [type(message) for message in world.sent] == [Detach, Attach]
