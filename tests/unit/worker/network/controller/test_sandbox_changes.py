"""Tests changes of running sandboxes that fail, or that happen while the daemon stops."""

import asyncio
import errno
from pathlib import Path
from typing import Any, cast

import pytest

from common.docker import driver_opts
from common.errors import Forbidden, PortTaken, Unavailable
from common.model.network import NetworkSpec
from common.protocol.endpoint_table import NetworkChange
from tests.support.fakes.fake_kernel import FakeKernel
from tests.unit.worker.network.refusing_kernel import (
    ADDRESS,
    ONE,
    POOL,
    TWO,
    full_disk,
    is_refused,
    running_node,
)
from tests.unit.worker.network.sample_networks import NETWORKS
from worker.network import ipv6_forwarding
from worker.network.controller.dataplane import DataPlane
from worker.network.controller.endpoint_planner import dry_run_link_sysctls
from worker.network.controller.sandbox_operations import SandboxOperations
from worker.network.ingress import port_allocator
from worker.network.ingress.port_allocator import PortClaim
from worker.network.ipv6_forwarding import enable_ipv6
from worker.network.model import Attachment, HostPort, SandboxSpec
from worker.network.netlink.connection import NetlinkError
from worker.network.overlay.routing_mesh import RoutingMesh
from worker.network.state_files import JsonFileStore


async def test_a_container_keeps_its_network_if_the_new_one_cannot_be_saved(
    tmp_path: Path, kernel: FakeKernel, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running_node(kernel, tmp_path, joins=False) as node:
        for item in (ONE, TWO):
            await node.create(NetworkSpec(name=item.network_name), item.network_id)
        before = await node.open_sandbox(SandboxSpec(id="c", attachments=(ONE,)))
        put, calls = JsonFileStore.put, 0

        def put_once(*args: Any, **kwargs: Any) -> None:
            nonlocal calls
            calls += 1
            if calls > 1:
                raise OSError(errno.ENOSPC, "No space left on device")
            put(*args, **kwargs)

        with monkeypatch.context() as patch:
            patch.setattr(JsonFileStore, "put", put_once)
            with pytest.raises(Unavailable, match="No space left on device"):
                await node.set_attachments("c", (TWO,))
        assert node.sandboxes()["c"] == before
        inside = kernel.kept(Path(before.netns))
        cidrs = {cidr for _, cidr in inside.addresses if not cidr.startswith("127.")}
        assert cidrs == {before.interfaces[0].address}


async def test_renaming_or_sharing_on_a_full_disk_reports_missing_space(
    tmp_path: Path, kernel: FakeKernel
) -> None:
    async with running_node(kernel, tmp_path, joins=False) as node:
        await node.open_sandbox(SandboxSpec(id="c", name="old"))
        with full_disk():
            for work in (node.rename_sandbox("c", "new"), node.mark_sandbox_shared("c")):
                with pytest.raises(Unavailable, match=r"cannot write to .*: No space left"):
                    await work


@pytest.mark.parametrize("mode", ["none", "host"])
async def test_containers_without_a_network_of_their_own_cannot_be_connected(
    tmp_path: Path, kernel: FakeKernel, mode: str
) -> None:
    async with running_node(kernel, tmp_path, joins=False) as node:
        await node.create(NetworkSpec(name="one"), ONE.network_id)
        await node.open_sandbox(SandboxSpec(id="c", mode=mode))
        with pytest.raises(Forbidden, match=f"its network mode is {mode}"):
            await node.set_attachments("c", (ONE,))


async def test_stopping_while_a_sandbox_is_created_leaves_no_prepared_namespace(
    tmp_path: Path, kernel: FakeKernel
) -> None:
    async with running_node(kernel, tmp_path, joins=False) as node:
        async with asyncio.TaskGroup() as group:
            creation = group.create_task(node.open_sandbox(SandboxSpec(id="c")))
            await asyncio.sleep(0)
            await node.close()
        left = [str(path) for path in (tmp_path / "run/netns").iterdir()]
        assert left == [creation.result().netns]
        assert not node._operations.running.count


async def test_a_node_stops_if_an_operation_has_ended_at_the_same_moment(
    tmp_path: Path, kernel: FakeKernel
) -> None:
    """This failed only with Python 3.12 and newer."""
    async with (
        running_node(kernel, tmp_path, joins=False) as node,
        asyncio.TaskGroup() as group,
    ):
        node._operations.run_in_background(node._cluster.save_endpoint_table())
        group.create_task(node.close())


async def test_comparisons_with_the_kernel_continue_after_an_unexpected_error(
    tmp_path: Path, kernel: FakeKernel, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(machine: DataPlane) -> bool:
        raise ValueError("the kernel's answer is strange")

    async with running_node(kernel, tmp_path, joins=False) as node:
        monkeypatch.setattr(DataPlane, "is_unmodified", fail)
        before = node._auditor._timer
        with pytest.raises(ValueError, match="strange"):
            await node._auditor._compare()
        assert node._auditor._timer is not before


def test_ipv6_can_be_switched_on_while_links_of_other_containers_disappear(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ipv6_forwarding, "_CONF", tmp_path)
    for name in ("all", "gone", "eth0", "shoal0"):
        (tmp_path / name).mkdir()
    (tmp_path / "all/forwarding").write_text("0\n")
    (tmp_path / "eth0/accept_ra").write_text("1\n")
    assert enable_ipv6("shoal0")
    assert (tmp_path / "eth0/accept_ra").read_text() == "2"
    assert (tmp_path / "all/forwarding").read_text() == "1"


@pytest.mark.parametrize("reason", ["the node's address", "UDP port 4789 .* is in use"])
async def test_new_containers_reach_other_networks_after_a_failed_join(
    tmp_path: Path, kernel: FakeKernel, monkeypatch: pytest.MonkeyPatch, reason: str
) -> None:
    def refuse(*args: object) -> None:
        raise NetlinkError(errno.EADDRINUSE)

    address = ADDRESS if "port" in reason else "192.0.2.77"
    monkeypatch.setattr(RoutingMesh, "_create", refuse)
    async with running_node(kernel, tmp_path, joins=False) as node:
        with pytest.raises(Unavailable, match=reason):
            await node.join("node", 1, POOL, address, 4789)
        made = await node.open_sandbox(SandboxSpec(id="c"))
        machine = kernel.namespace(cast(int, node._namespace))
        assert made.node_gateway in {cidr.partition("/")[0] for _, cidr in machine.addresses}


async def test_connecting_a_container_to_an_open_network_publishes_its_ports(
    tmp_path: Path, kernel: FakeKernel
) -> None:
    port = HostPort(protocol="tcp", published=8080, target=80)
    async with running_node(kernel, tmp_path, joins=False) as node:
        await node.create(NetworkSpec(name="one", internal=True), ONE.network_id)
        await node.create(NetworkSpec(name="two"), TWO.network_id)
        spec = SandboxSpec(id="c", attachments=(ONE,), host_ports=(port,))
        assert (await node.open_sandbox(spec)).host_ports == ()
        taken = await node.open_sandbox(SandboxSpec(id="d", host_ports=(port,)))
        with pytest.raises(PortTaken, match="port is already allocated"):
            await node.set_attachments("c", (ONE, TWO))
        assert len(node.sandboxes()["c"].interfaces) == 1
        await node.close_sandbox(taken.id)
        assert (await node.set_attachments("c", (ONE, TWO))).host_ports == (port,)
        assert [target.target for target in node._machine.sandboxes.host_port_mappings(0)] == [80]


async def test_a_container_without_its_ports_can_be_disconnected_after_an_upgrade(
    tmp_path: Path, kernel: FakeKernel, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Release 0.1.0 did not publish ports when it connected a container to an open network."""

    async def publish_none(*args: object) -> tuple[HostPort, ...]:
        return ()

    port = HostPort(protocol="tcp", published=8080, target=80)
    async with running_node(kernel, tmp_path, joins=False) as node:
        await node.create(NetworkSpec(name="one", internal=True), ONE.network_id)
        await node.create(NetworkSpec(name="two"), TWO.network_id)
        await node.open_sandbox(SandboxSpec(id="c", attachments=(ONE,), host_ports=(port,)))
        with monkeypatch.context() as patch:
            patch.setattr(SandboxOperations, "_claim_ports", publish_none)
            await node.set_attachments("c", (ONE, TWO))
        await node.open_sandbox(SandboxSpec(id="d", host_ports=(port,)))
        assert len((await node.set_attachments("c", (TWO,))).interfaces) == 1


async def test_a_container_starts_although_its_port_cannot_be_reserved_for_ipv6(
    tmp_path: Path, kernel: FakeKernel, monkeypatch: pytest.MonkeyPatch
) -> None:
    def hold(claim: PortClaim, force: bool) -> None:
        if claim.address == "::":
            raise Unavailable("too many open files")

    port = HostPort(protocol="tcp", published=8080, target=80)
    async with running_node(kernel, tmp_path) as node:
        monkeypatch.setattr(port_allocator, "_hold", hold)
        made = await node.open_sandbox(SandboxSpec(id="c", host_ports=(port,)))
        assert made.host_ports == (port,)


async def test_the_next_repair_completes_a_change_that_the_kernel_refused(
    tmp_path: Path, kernel: FakeKernel
) -> None:
    """The kernel also refuses to restore the old network, until the change has failed."""
    number, refused = 0, True
    while refused:
        number += 1
        async with running_node(kernel, tmp_path / str(number), joins=False) as node:
            for item in (ONE, TWO):
                await node.create(NetworkSpec(name=item.network_name), item.network_id)
            await node.open_sandbox(SandboxSpec(id="c", attachments=(ONE,)))
            refused = await is_refused(
                kernel, node.set_attachments("c", (TWO,)), number, later=True
            )
            await node.repair_drift()
            sandbox = node.sandboxes()["c"]
            inside = kernel.kept(Path(sandbox.netns))
            cidrs = {cidr for _, cidr in inside.addresses if not cidr.startswith("127.")}
            assert cidrs == {sandbox.interfaces[0].address}, f"request {number} was refused"
            made = await node.set_attachments("c", (TWO,))
            assert [item.network_name for item in made.interfaces] == ["two"]
    assert number > 5


async def test_a_new_sandbox_is_complete_although_the_kernel_refused_a_request(
    tmp_path: Path, kernel: FakeKernel
) -> None:
    items = tuple(
        Attachment(
            network_id=network.id,
            network_name=network.name,
            address=f"10.0.{number}.5/24",
            mac=f"02:42:0a:00:0{number}:05",
        )
        for number, network in enumerate(NETWORKS)
    )
    number, refused = 0, True
    while refused:
        number += 1
        async with running_node(kernel, tmp_path / str(number)) as node:
            await node.apply(NetworkChange(puts=(*NETWORKS,)))
            work = node.open_sandbox(SandboxSpec(id="c", attachments=items))
            refused = await is_refused(kernel, work, number, later=False)
            assert await node.repair_drift() == [], f"request {number} was refused"
            await node.close_sandbox("c")
    assert number > 5


async def test_a_container_from_before_the_join_keeps_the_gateway_of_its_subnet(
    tmp_path: Path, kernel: FakeKernel
) -> None:
    bridge = Attachment(network_id="bridge", network_name="bridge")
    async with running_node(kernel, tmp_path, joins=False) as node:
        await node.create(NetworkSpec(name="one"), ONE.network_id)
        before = await node.open_sandbox(SandboxSpec(id="c", attachments=(bridge,)))
        await node.join("node", 1, POOL, ADDRESS, 0)
        after = await node.set_attachments("c", (bridge, ONE))
        assert before.interfaces[0] in after.interfaces
        assert node._machine.records["c"].node_bridge_endpoint.gateway == before.node_gateway


@pytest.mark.parametrize("word", ["IFNAME", "ifname"])
def test_sysctls_of_an_endpoint_can_come_in_lower_case(word: str) -> None:
    options = {driver_opts.ENDPOINT_SYSCTLS: f"net.ipv4.conf.{word}.log_martians=1"}
    driver_opts.check("one", options)
    item = Attachment(network_id="n", network_name="one", options=options)
    found = dry_run_link_sysctls(SandboxSpec(id="c", attachments=(item,)))
    assert found == {"net.ipv4.conf.lo.log_martians": "1"}


async def test_nothing_remains_of_a_sandbox_whose_start_was_given_up(
    tmp_path: Path, kernel: FakeKernel
) -> None:
    async def early(sandbox: object) -> None:
        raise asyncio.InvalidStateError

    async with running_node(kernel, tmp_path, joins=False) as node:
        with pytest.raises(asyncio.InvalidStateError):
            await node.open_sandbox(SandboxSpec(id="c"), early)
        assert node._planner.node.used == 0
        assert not list((tmp_path / "run" / "netns").iterdir())


async def test_sandboxes_can_be_listed_while_one_is_added(
    tmp_path: Path, kernel: FakeKernel
) -> None:
    async with running_node(kernel, tmp_path) as node:
        await node.open_sandbox(SandboxSpec(id="c"))
        listing = node.attachments._specs()
        await node.open_sandbox(SandboxSpec(id="d"))
        assert [spec.id for spec in listing] == ["c"]


async def test_a_container_keeps_its_name_while_it_gets_another_network(
    tmp_path: Path, kernel: FakeKernel, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running_node(kernel, tmp_path, joins=False) as node:
        for item in (ONE, TWO):
            await node.create(NetworkSpec(name=item.network_name), item.network_id)
        await node.open_sandbox(SandboxSpec(id="c", name="db", attachments=(ONE,)))
        resolver, found = node._resolvers.served["c"], []
        stop = resolver.stop

        async def look_up_and_stop() -> None:
            found.extend(node.local.names.find_by_name(ONE.network_id, "db"))
            await stop()

        monkeypatch.setattr(resolver, "stop", look_up_and_stop)
        await node.set_attachments("c", (ONE, TWO))
        assert found
