"""Tests that an error in one part of the network leaves no other part half done."""

import asyncio
import errno
from pathlib import Path
from typing import cast

import pytest
from msgspec.structs import replace

from common.errors import Unavailable
from common.model.network import NetworkSpec
from common.protocol.endpoint_table import IngressBackend, NetworkChange, OverlayNetwork, Subnet
from tests.support.fakes.fake_kernel import FakeKernel
from tests.unit.worker.network.refusing_kernel import ONE, TWO, join, running_node
from worker.network.controller.dataplane import DataPlane
from worker.network.controller.vips import VipManager
from worker.network.endpoint_table import EndpointTable
from worker.network.model import Attachment, SandboxSpec
from worker.network.netlink.connection import NetlinkError
from worker.network.overlay.routing_mesh import RoutingMesh
from worker.network.state_files import JsonFileStore


def refuse(*args: object) -> None:
    raise NetlinkError(errno.EPERM)


@pytest.mark.parametrize("broken", ["join", "sandbox"])
async def test_the_firewall_is_repaired_although_something_else_keeps_failing(
    tmp_path: Path, kernel: FakeKernel, monkeypatch: pytest.MonkeyPatch, broken: str
) -> None:
    async with running_node(kernel, tmp_path, joins=False) as node:
        await node.open_sandbox(SandboxSpec(id="c"))
        if broken == "join":
            monkeypatch.setattr(RoutingMesh, "open", refuse)
            with pytest.raises(Unavailable):
                await join(node)
        else:
            monkeypatch.setattr(VipManager, "reload_sandbox", refuse)
        home = kernel.namespace(cast(int, node._namespace))
        del home.tables["shoal0"]
        with pytest.raises(Unavailable):
            await node.repair_drift()
        assert "shoal0" in home.tables


async def test_dns_follows_a_container_that_has_moved_in_spite_of_an_error(
    tmp_path: Path, kernel: FakeKernel, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running_node(kernel, tmp_path, joins=False) as node:
        for item in (ONE, TWO):
            await node.create(NetworkSpec(name=item.network_name), item.network_id)
        await node.open_sandbox(SandboxSpec(id="c", name="db", attachments=(ONE,)))
        monkeypatch.setattr(VipManager, "add_sandbox", refuse)
        with pytest.raises(Unavailable):
            await node.set_attachments("c", (TWO,))
        assert node.sandboxes()["c"].attachments == (TWO,)
        assert not node.local.dns_entries(ONE.network_id, "c")
        assert node.local.dns_entries(TWO.network_id, "c")


@pytest.mark.parametrize("joined", [False, True])
async def test_a_sandbox_that_cannot_be_repaired_prevents_neither_joining_nor_leaving(
    tmp_path: Path, kernel: FakeKernel, monkeypatch: pytest.MonkeyPatch, joined: bool
) -> None:
    async with running_node(kernel, tmp_path, joins=joined) as node:
        await node.open_sandbox(SandboxSpec(id="c"))
        monkeypatch.setattr(VipManager, "reload_sandbox", refuse)
        del kernel.namespace(cast(int, node._namespace)).tables["shoal0"]
        with pytest.raises(Unavailable):
            await node.repair_drift()
        await (node.leave() if joined else join(node))
        assert node.in_cluster != joined
        with pytest.raises(Unavailable):  # the damage is not forgotten
            await node.repair_drift()


async def test_a_slow_operation_does_not_postpone_later_repairs(
    tmp_path: Path, kernel: FakeKernel
) -> None:
    async with running_node(kernel, tmp_path) as node:
        await node._operations.run_serialized(lambda: asyncio.sleep(50))  # in virtual time
        await asyncio.sleep(1)
        home = kernel.namespace(cast(int, node._namespace))
        del home.tables["shoal0"]
        await asyncio.sleep(30)
        assert "shoal0" in home.tables


async def test_a_repair_does_not_empty_the_table_while_dns_can_read_it(
    tmp_path: Path, kernel: FakeKernel, monkeypatch: pytest.MonkeyPatch
) -> None:
    converge = DataPlane.converge

    def on_helper_thread(*args, **kwargs) -> None:
        with monkeypatch.context() as patch:
            patch.setattr(EndpointTable, "apply", refuse)
            converge(*args, **kwargs)

    async with running_node(kernel, tmp_path) as node:
        monkeypatch.setattr(DataPlane, "converge", on_helper_thread)
        node._table._names.clear()
        assert await node.repair_drift()
        assert await node.repair_drift() == []


async def test_the_node_has_a_warning_while_its_repair_fails(
    tmp_path: Path, kernel: FakeKernel, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running_node(kernel, tmp_path) as node:
        del kernel.namespace(cast(int, node._namespace)).tables["shoal0"]
        with monkeypatch.context() as patch:
            patch.setattr(RoutingMesh, "resync_routes", refuse)
            with pytest.raises(Unavailable):
                await node.repair_drift()
        (warning,) = node.warnings
        assert "cannot configure the cluster's networks" in warning
        await node.repair_drift()
        assert node.warnings == ()


@pytest.mark.parametrize("news", ["subnet", "IPv6 address"])
async def test_a_node_with_a_full_disk_still_follows_the_endpoint_table(
    tmp_path: Path, kernel: FakeKernel, monkeypatch: pytest.MonkeyPatch, news: str
) -> None:
    def full(*args: object, **more: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    subnets = tuple(Subnet(subnet=f"10.0.{n}.0/24", gateway=f"10.0.{n}.1") for n in (1, 2))
    app = OverlayNetwork(id="n", name="app", vni=5000, subnets=subnets[:1])
    on_app = Attachment(
        network_id="n", network_name="app", address="10.0.1.5/24", mac="02:42:0a:00:01:05"
    )
    async with running_node(kernel, tmp_path) as node:
        await node.apply(NetworkChange(puts=(app,)))
        made = await node.open_sandbox(SandboxSpec(id="c", attachments=(on_app,)))
        backend = IngressBackend(
            task_id="t", service_id="s", node_id="node", address=made.node_address, active=True
        )
        item = replace(app, subnets=subnets) if news == "subnet" else backend
        with monkeypatch.context() as patch:
            patch.setattr(JsonFileStore, "put", full)
            await node.apply(NetworkChange(puts=(item,)))
            assert await node.repair_drift() == []
        await node.close()
        await node.open()
        overlay, bridge = node._records()["c"].legs
        assert overlay.routes if news == "subnet" else bridge.address6
        assert await node.repair_drift() == []
