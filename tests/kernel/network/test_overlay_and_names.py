"""Tests overlays, virtual IPs and DNS names between several machines."""

import pytest

from tests.kernel.network.conftest import MakeLab
from tests.kernel.network.rig import NETWORK, Service, ask, resolve, run

pytestmark = pytest.mark.root


async def test_each_node_reaches_a_service_by_address_virtual_ip_and_name(
    make_lab: MakeLab,
) -> None:
    """The virtual IP spreads connections evenly over the tasks."""
    lab = await make_lab(3)
    await lab.join()
    web = Service(lab, "web", "10.0.1.2")
    await lab.put(NETWORK, web.entry)
    for number, node in enumerate(lab.nodes * 2, 10):
        await web.add(node, f"10.0.1.{number}")
    names = {replica.endpoint.task_name for replica in web.replicas}
    for replica in web.replicas[:3]:
        netns = replica.sandbox.netns
        for other in web.replicas:
            assert await ask(netns, other.endpoint.address, 80) == {other.endpoint.task_name: 1}
        answers = await ask(netns, "10.0.1.2", 80, 600)
        assert answers.keys() == names
        assert all(50 <= count <= 160 for count in answers.values()), answers
        assert await resolve(netns, "web") == (0, ["10.0.1.2"])
        addresses = sorted(item.endpoint.address for item in web.replicas)
        assert await resolve(netns, "tasks.web") == (0, addresses)
        assert await resolve(netns, "web.12", how="tcp") == (0, ["10.0.1.12"])
    assert {name for name, _ in await run(netns, "ask-udp", "10.0.1.2", "80", "120")} == names


async def test_a_node_knows_whose_tasks_its_dns_has_listed(make_lab: MakeLab) -> None:
    lab = await make_lab(1)
    await lab.join()
    [node] = lab.nodes
    web = Service(lab, "web", "10.0.1.2")
    await lab.put(NETWORK, web.entry)
    netns = (await web.add(node, "10.0.1.10")).sandbox.netns
    await resolve(netns, "web")
    assert node.networks.dns_listed_services() == ()
    await resolve(netns, "tasks.web.blue")
    assert node.networks.dns_listed_services() == (web.entry.service_id,)
    await lab.restart(node)
    assert node.networks.dns_listed_services() is None
