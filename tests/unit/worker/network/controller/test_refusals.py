"""Tests kernels that refuse any one request in the middle of a change.

Comparisons must find no difference afterwards, because no other program has changed anything.
"""

import errno
import logging
from collections.abc import AsyncIterator, Callable, Coroutine
from ipaddress import IPv4Address
from itertools import chain
from pathlib import Path
from typing import Any, cast

import pytest
from msgspec.structs import replace

from common.errors import Invalid, Unavailable
from common.model.network import NetworkSpec
from common.protocol.endpoint_table import (
    NetworkChange,
    OverlayEndpoint,
    OverlayNetwork,
    Subnet,
)
from tests.support.fakes.fake_kernel import FakeKernel
from tests.support.stale_flows import flush_stale_flows
from tests.unit.worker.network.refusing_kernel import (
    OTHER,
    PORT,
    PUBLISHED,
    WEB,
    bridges,
    full_disk,
    is_refused,
    join,
    reserved_addresses,
    running_node,
)
from worker.network import ipv6_forwarding
from worker.network.controller.controller import NetworkController
from worker.network.ingress.host_firewall import HostFirewall
from worker.network.ingress.nat_table import NatTable
from worker.network.ipv6_forwarding import enable_ipv6
from worker.network.model import Attachment, HostPort, SandboxSpec
from worker.network.netlink.connection import NetlinkError

log = logging.getLogger(__name__)

WITHOUT_PORTS = NetworkChange(complete=True, puts=(OTHER,))


async def each_refusal(
    kernel: FakeKernel,
    directory: Path,
    work: Callable[[NetworkController], Coroutine[Any, Any, None]],
    *,
    later: bool,
) -> AsyncIterator[NetworkController]:
    """Yield a node for each request of `work` that the kernel can refuse.

    For the last node, no request was refused. The caller checks the result.
    """
    number, refused = 0, True
    while refused:
        number += 1
        log.warning("request %d is refused", number)  # shown if the test fails
        async with running_node(kernel, directory / str(number)) as networks:
            refused = await is_refused(kernel, work(networks), number, later=later)
            yield networks
    assert number > 5


@pytest.mark.long_matrix
@pytest.mark.parametrize("later", [False, True])
async def test_an_audit_first_completes_a_join_that_the_kernel_refused(
    tmp_path: Path, kernel: FakeKernel, later: bool
) -> None:
    async for networks in each_refusal(kernel, tmp_path, join, later=later):
        assert await networks.repair_drift() == []
        assert networks.tunnel_key, "encrypted networks were given up"


@pytest.mark.long_matrix
@pytest.mark.parametrize("later", [False, True])
async def test_ports_can_be_published_again_after_a_refused_removal(
    tmp_path: Path, kernel: FakeKernel, later: bool
) -> None:
    def end(networks: NetworkController) -> Coroutine[Any, Any, None]:
        return networks.apply(WITHOUT_PORTS)

    async for networks in each_refusal(kernel, tmp_path, end, later=later):
        await networks.apply(PUBLISHED)
        assert await networks.repair_drift() == []


async def test_encrypted_networks_are_possible_after_a_refused_first_join(
    tmp_path: Path, kernel: FakeKernel
) -> None:
    number, refused = 0, True
    while refused:
        number += 1
        async with running_node(kernel, tmp_path / str(number), joins=False) as networks:
            refused = await is_refused(kernel, join(networks), number, later=False)
            assert await networks.repair_drift() == []
            assert networks.tunnel_key, f"request {number} was refused"
    assert number > 5


async def test_the_warning_about_an_occupied_port_ends_with_its_service(
    tmp_path: Path, kernel: FakeKernel
) -> None:
    """It ends even if the kernel refuses a request of the change that removes the service."""
    port = HostPort(protocol="tcp", published=80, target=80)
    async with running_node(kernel, tmp_path) as networks:
        await networks.apply(WITHOUT_PORTS)
        await networks.open_sandbox(SandboxSpec(id="box", host_ports=(port,)))
        await networks.apply(PUBLISHED)
        assert "port is already allocated to container box" in networks.warnings[0]
        change = NetworkChange(complete=True, puts=(replace(OTHER, address="192.0.2.8"),))
        assert await is_refused(kernel, networks.apply(change), 1, later=False)
        assert networks.warnings == ()


@pytest.mark.parametrize("joins", [False, True])
async def test_an_audit_completes_leaving_a_cluster_that_the_kernel_refused(
    tmp_path: Path, kernel: FakeKernel, joins: bool
) -> None:
    async for networks in each_refusal(kernel, tmp_path, NetworkController.leave, later=True):
        if joins:
            await join(networks)
        assert await networks.repair_drift() == []
        links = kernel.namespace(cast(int, networks._namespace)).links.values()
        assert ("shoal0-ing" in {link.name for link in links}) == joins


async def test_a_moved_address_stays_reachable_when_its_old_sandbox_ends(
    tmp_path: Path, kernel: FakeKernel
) -> None:
    """The address now belongs to a container on another node."""
    subnets = (Subnet(subnet="10.0.1.0/24", gateway="10.0.1.1"),)
    network = OverlayNetwork(id="net1", name="blue", vni=4097, subnets=subnets)
    places = [
        Attachment(
            network_id="net1", network_name="blue", address=f"10.0.1.{end}/24",
            mac=f"02:42:0a:00:01:{end:02x}",
        )
        for end in (10, 11)
    ]  # fmt: skip
    moved = OverlayEndpoint(
        task_id="t", network_id="net1", node_id="other", address="10.0.1.11", mac=places[1].mac,
        task_name="web.1",
    )  # fmt: skip
    async with running_node(kernel, tmp_path) as networks:
        await networks.apply(NetworkChange(puts=(network,)))
        for name, place in zip(("stays", "goes"), places, strict=True):
            await networks.open_sandbox(SandboxSpec(id=name, attachments=(place,)))
        change = networks.apply(NetworkChange(puts=(moved,)))
        assert await is_refused(kernel, change, 1, later=False)
        await networks.close_sandbox("goes")
        assert await networks.repair_drift() == []


def endpoint_addresses(networks: NetworkController) -> set[str]:
    endpoints = chain.from_iterable(record.legs for record in networks._machine.records.values())
    return {endpoint.address.partition("/")[0] for endpoint in endpoints}


@pytest.mark.long_matrix
@pytest.mark.parametrize("later", [False, True])
@pytest.mark.parametrize("moves", [False, True])
async def test_an_address_is_released_only_when_no_published_port_uses_it(
    tmp_path: Path, kernel: FakeKernel, later: bool, moves: bool
) -> None:
    """If the kernel refuses a part of removing a container, its address is released later.

    The same is true for a container that moves to another network.
    """
    one, two = (Attachment(network_id=id * 64, network_name=id) for id in ("1", "2"))
    port = HostPort(protocol="tcp", published=8080, target=80)

    async def work(networks: NetworkController) -> None:
        await (networks.set_attachments("box", (two,)) if moves else networks.close_sandbox("box"))
        await flush_stale_flows(networks)  # or it depends on chance whether this is refused

    number, refused = 0, True
    while refused:
        number += 1
        async with running_node(kernel, tmp_path / str(number)) as networks:
            for item in (one, two):
                await networks.create(NetworkSpec(name=item.network_name), item.network_id)
            spec = SandboxSpec(id="box", attachments=(one,), host_ports=(port,))
            await networks.open_sandbox(spec)
            refused = await is_refused(kernel, work(networks), number, later=later)
            ports = kernel.namespace(cast(int, networks._namespace)).tables["shoal0"].maps["hp"]
            leads_to = {str(IPv4Address(cast(bytes, data)[:4])) for data in ports.values()}
            assert leads_to <= reserved_addresses(networks), f"request {number} was refused"
            assert await networks.repair_drift() == []
            assert reserved_addresses(networks) == endpoint_addresses(networks), (
                f"request {number} was refused"
            )
            await networks.close_sandbox("box")
    assert number > (2 if moves else 1)  # without connections, a removal is one request


NET = "1" * 64


async def test_a_container_with_an_invalid_mac_reserves_no_address(
    tmp_path: Path, kernel: FakeKernel
) -> None:
    bridge = Attachment(network_id="bridge", network_name="bridge", mac="02:42")
    own = Attachment(network_id=NET, network_name="net", mac="02:42")
    async with running_node(kernel, tmp_path) as networks:
        await networks.create(NetworkSpec(name="net"), NET)
        for item in (bridge, own):
            with pytest.raises(Invalid, match="'02:42' is not a MAC address"):
                await networks.open_sandbox(SandboxSpec(id="box", attachments=(item,)))
        assert reserved_addresses(networks) == set()


@pytest.mark.long_matrix
@pytest.mark.parametrize("later", [False, True])
@pytest.mark.parametrize("removes", [False, True])
async def test_refused_creation_or_removal_of_a_network_leaves_no_bridge(
    tmp_path: Path, kernel: FakeKernel, later: bool, removes: bool
) -> None:
    number, refused = 0, True
    while refused:
        number += 1
        async with running_node(kernel, tmp_path / str(number)) as networks:
            spec = NetworkSpec(name="net", options={"com.docker.network.bridge.name": "lan"})
            if removes:
                await networks.create(spec, NET)
            work = networks.remove("net") if removes else networks.create(spec, NET)
            refused = await is_refused(kernel, work, number, later=later)
            assert await networks.repair_drift() == []
            shown = [network.link for network in networks.local.all()]
            assert bridges(kernel, networks) == shown, f"request {number} was refused"
    assert number > 2


async def test_creating_a_network_on_a_full_disk_reports_missing_space(
    tmp_path: Path, kernel: FakeKernel
) -> None:
    with full_disk():
        async with running_node(kernel, tmp_path) as networks:
            for spec in (NetworkSpec(name="net"), NetworkSpec(name="config", config_only=True)):
                with pytest.raises(Unavailable, match=r"cannot write to .*: No space left"):
                    await networks.create(spec, NET)


async def test_a_node_can_leave_the_cluster_when_its_disk_works_again(
    tmp_path: Path, kernel: FakeKernel
) -> None:
    async with running_node(kernel, tmp_path) as networks:
        with full_disk(), pytest.raises(Unavailable, match="No space left on device"):
            await networks.leave()
        await networks.leave()
        links = kernel.namespace(cast(int, networks._namespace)).links.values()
        assert "shoal0-ing" not in {link.name for link in links}


async def test_only_errors_about_ipv6_networks_suggest_leaving_out_ipv6(
    tmp_path: Path,
    kernel: FakeKernel,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(ipv6_forwarding, "enable_ipv6", enable_ipv6)
    monkeypatch.setattr(ipv6_forwarding, "_CONF", tmp_path / "missing")
    async with running_node(kernel, tmp_path) as networks:
        with pytest.raises(Unavailable, match=r"cannot forward IPv6 \(.*\); leave out --ipv6"):
            await networks.create(NetworkSpec(name="net", enable_ipv6=True), NET)
    assert "answer only at IPv4 addresses of this node: this machine cannot" in caplog.text
    assert "leave out --ipv6" not in caplog.text


async def test_no_bridge_stays_if_the_firewall_cannot_be_read(
    tmp_path: Path, kernel: FakeKernel, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(firewall: HostFirewall) -> None:
        raise NetlinkError(errno.ENOBUFS)

    async with running_node(kernel, tmp_path) as networks:
        with monkeypatch.context() as patch:
            patch.setattr(HostFirewall, "sync_rules", refuse)
            with pytest.raises(Unavailable, match="cannot make network net"):
                await networks.create(NetworkSpec(name="net"), NET)
        assert bridges(kernel, networks) == []


@pytest.mark.parametrize("is_damaged", [False, True])
async def test_a_limited_port_is_not_opened_to_all_addresses_before_its_removal(
    tmp_path: Path, kernel: FakeKernel, monkeypatch: pytest.MonkeyPatch, is_damaged: bool
) -> None:
    load, open_to_all = NatTable.load_ruleset, set()

    def watched(table: NatTable, *args: Any, **named: Any) -> None:
        load(table, *args, **named)
        open_to_all.update(table.published_ports - table._narrow.keys())

    limited = NetworkChange(puts=(replace(WEB, ports=(replace(PORT, at=("10.0.0.0/8",)),)),))
    async with running_node(kernel, tmp_path) as networks:
        await networks.apply(limited)
        monkeypatch.setattr(NatTable, "load_ruleset", watched)
        networks._machine.damaged = is_damaged
        await networks.apply(NetworkChange(puts=(replace(WEB, ports=()),)))
        await networks.apply(limited)
        assert not open_to_all
        await networks.apply(PUBLISHED)
        assert open_to_all == {("tcp", 80)}
        assert await networks.repair_drift() == []
