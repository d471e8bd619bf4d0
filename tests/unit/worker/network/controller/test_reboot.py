"""Tests the networks of containers after a reboot of the machine."""

import shutil
from pathlib import Path

import pytest

from common.model.network import IPAM, IPAMConfig, NetworkSpec
from common.protocol.endpoint_table import (
    IngressBackend,
    NetworkChange,
    PublishedPort,
    ServiceEntry,
)
from tests.support.fakes.fake_kernel import FakeKernel
from tests.unit.worker.network.sample_networks import ADDRESS, NETWORK, join, networks
from worker.network.model import Attachment, SandboxSpec


@pytest.mark.usefixtures("sockets")
async def test_a_container_gets_its_fixed_address_again(kernel: FakeKernel, tmp_path: Path) -> None:
    fixed = Attachment(network_id=NETWORK, network_name="one", address="10.9.0.5")
    container = SandboxSpec(id="c", attachments=(fixed,))
    daemon = networks(tmp_path, kernel.machine(ADDRESS))
    await daemon.open()
    subnet = IPAM(config=(IPAMConfig(subnet="10.9.0.0/24"),))
    await daemon.create(NetworkSpec(name="one", ipam=subnet), NETWORK)
    before = await daemon.open_sandbox(container)
    await daemon.close()

    kernel.power_off(tmp_path / "run")
    shutil.rmtree(tmp_path / "run")
    daemon = networks(tmp_path, kernel.machine(ADDRESS))
    await daemon.open()
    after = await daemon.open_sandbox(container)
    assert after.interfaces[0].address == before.interfaces[0].address == "10.9.0.5/24"
    await daemon.close()


@pytest.mark.usefixtures("sockets")
@pytest.mark.parametrize("reboots", [False, True])
async def test_published_ports_lead_only_to_containers_that_are_still_there(
    kernel: FakeKernel, tmp_path: Path, reboots: bool
) -> None:
    machine = kernel.machine(ADDRESS)
    daemon = networks(tmp_path, machine)
    await daemon.open()
    await join(daemon)
    here, there = (await daemon.open_sandbox(SandboxSpec(id="c"))).node_address, "10.192.8.2"
    port = PublishedPort(protocol="tcp", published=8099, target=80)
    backends = (
        IngressBackend(task_id=node, service_id="s", node_id=node, address=address, active=True)
        for node, address in (("node", here), ("other", there))
    )
    service = ServiceEntry(service_id="s", name="s", vips={}, ports=(port,))
    await daemon.apply(NetworkChange(puts=(service, *backends)))
    await daemon.close()

    if reboots:
        kernel.power_off(tmp_path / "run")
        shutil.rmtree(tmp_path / "run")
        machine = kernel.machine(ADDRESS)
    daemon = networks(tmp_path, machine)
    await daemon.open()
    left = {(there, 80)} if reboots else {(here, 80), (there, 80)}
    assert daemon._table.published_ports("s") == {("tcp", 8099): left}
    assert await daemon.repair_drift() == []  # the kernel has the same
    await daemon.close()
