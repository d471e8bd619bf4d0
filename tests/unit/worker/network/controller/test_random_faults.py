"""Makes random changes of containers and networks while the kernel refuses some requests.

Afterwards, each container must have the networks that the daemon shows, and nothing may be left of
removed containers and networks.
"""

import random
from contextlib import suppress
from pathlib import Path

import pytest

from common.errors import ShoalError
from common.model.network import NetworkSpec
from tests.support.fakes.fake_kernel import FakeKernel
from tests.unit.worker.network.refusing_kernel import reserved_addresses
from tests.unit.worker.network.sample_networks import networks
from worker.network.controller.controller import NetworkController
from worker.network.model import Attachment, HostPort, SandboxSpec

PORT = HostPort(protocol="tcp", published=0, target=80)


async def change(node: NetworkController, rng: random.Random) -> None:
    """Create, change or remove a container or a network."""
    here, containers = [*node.local.all()], sorted(node.sandboxes())
    items = tuple(Attachment(network_id=one.id, network_name=one.name) for one in here)
    some = tuple(rng.sample(items, rng.randint(0, min(2, len(items)))))
    number = rng.getrandbits(32)
    match rng.choice(["open", "open", "close", "connect", "connect", "create", "remove"]):
        case "open":
            ports = rng.choice([(), (PORT,)])
            await node.open_sandbox(SandboxSpec(id=f"{number}", attachments=some, host_ports=ports))
        case "close" if containers:
            await node.close_sandbox(rng.choice(containers))
        case "connect" if containers:
            await node.set_attachments(rng.choice(containers), some)
        case "create":
            spec = NetworkSpec(name=f"n{number}", internal=rng.random() < 0.3)
            await node.create(spec, f"{number:08x}" * 8)
        case "remove" if here:
            await node.remove(rng.choice(here).name)


def namespaces(directory: Path) -> list[Path]:
    return [*directory.glob("run/netns/*")]


def check(node: NetworkController, kernel: FakeKernel) -> None:
    """Compare the interfaces of containers, and reserved addresses and ports, with the records."""
    records = node._machine.records.values()
    for record in records:
        inside = kernel.kept(Path(record.sandbox.netns))
        links = {(link.name, link.index) for link in inside.links.values() if link.index > 1}
        assert links == {(one.name, one.ifindex) for one in record.legs}
        used = {cidr for index, cidr in inside.addresses if index > 1 and index in inside.links}
        assert used == {one.address for one in record.legs}
    addresses = {one.address.partition("/")[0] for record in records for one in record.legs}
    assert reserved_addresses(node) == addresses
    owners = {owner for owner, _ in node._machine.sandboxes._ports._claims.values()}
    assert owners == {record.spec.id for record in records if record.sandbox.host_ports}


@pytest.mark.parametrize("seed", range(20))
async def test_containers_have_the_shown_networks_after_refused_requests(
    tmp_path: Path, kernel: FakeKernel, seed: int
) -> None:
    rng, machine = random.Random(seed), kernel.machine("192.0.2.1")
    node = networks(tmp_path, machine)
    await node.open()
    for _ in range(15):
        kernel.trouble = rng.choice([0, 0.1, 0.3, 0.6])
        with suppress(ShoalError):  # also if a network is in use, for example
            await change(node, rng)
        kernel.trouble = 0
    await node.repair_drift()
    check(node, kernel)
    for name in node.sandboxes():
        await node.close_sandbox(name)
    for network in [*node.local.all()]:
        await node.remove(network.name)
    await node.close()
    assert [link.name for link in kernel.namespace(machine).links.values()] == ["eth0"]
    assert namespaces(tmp_path) == []
