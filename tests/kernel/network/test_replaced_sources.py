"""Tests overlay traffic whose source address a router replaces."""

import pytest
from msgspec.structs import replace

from tests.kernel.network.conftest import MakeLab
from tests.kernel.network.rig import NETWORK, Service, ask, sh

pytestmark = pytest.mark.root

ROUTER = "10.77.0.200"


async def test_such_packets_are_counted_until_a_setting_admits_them(make_lab: MakeLab) -> None:
    lab = await make_lab(2)
    await lab.join()
    near, far = lab.nodes
    web = Service(lab, "web", "10.0.1.2")
    await lab.put(NETWORK, web.entry)
    client = await web.add(near, "10.0.1.10")
    await web.add(far, "10.0.1.11")
    chain = "type filter hook postrouting priority 0"
    rules = f"table ip router {{ chain out {{ {chain}; udp dport 4789 ip saddr set {ROUTER}; }}; }}"
    sh("ip", "netns", "exec", near.netns, "nft", rules)
    assert await far.networks.refused_packets() == 0

    assert "web.11" not in await ask(client.sandbox.netns, "10.0.1.11", 80)
    assert await far.networks.refused_packets() > 0

    far.config = replace(far.config, data_path_sources=(ROUTER,))
    await lab.restart(far)
    assert await ask(client.sandbox.netns, "10.0.1.11", 80) == {"web.11": 1}
    assert await far.networks.refused_packets() == 0
