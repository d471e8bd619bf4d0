"""Tests changes of the cluster's MTU under running containers."""

import re

import pytest
from msgspec.structs import replace

from common.protocol.endpoint_table import Subnet
from common.protocol.overlay_probes import PathCheck
from tests.kernel.network.conftest import MakeLab
from tests.kernel.network.rig import NETWORK, OTHER, POOL, sh, spec

pytestmark = pytest.mark.root


def links(netns: str) -> list[int]:
    shown = sh("nsenter", f"--net={netns}", "ip", "-o", "link")
    return sorted(map(int, re.findall(r"eth\d.*? mtu (\d+)", shown)))


async def test_a_smaller_mtu_keeps_ipv6_and_chosen_mtus_and_outlasts_a_restart(
    make_lab: MakeLab,
) -> None:
    lab = await make_lab(1)
    await lab.join()
    [node] = lab.nodes
    subnet6 = Subnet(subnet="fd00:1::/64", gateway="fd00:1::1")
    await lab.put(replace(NETWORK, subnets=(*NETWORK.subnets, subnet6)), replace(OTHER, mtu=1400))
    dual = await node.networks.open_sandbox(spec("dual", "10.0.1.10", ipv6=True))
    chosen = await node.networks.open_sandbox(spec("chosen", "10.0.2.10", OTHER))

    report = await node.networks.check_paths(PathCheck(number=1, mtu=576))
    assert (report.mtu, report.probes) == (1500, True)
    assert (links(dual.netns), links(chosen.netns)) == ([1340, 1340], [1340, 1400])
    assert "fd00:1::10" in sh("nsenter", f"--net={dual.netns}", "ip", "address")

    # If the device were created again, published ports would lose packets at each restart.
    mesh = sh("ip", "-n", node.netns, "link", "show", "shoal0-ing")
    await lab.restart(node)
    await node.networks.join("n1", 1, POOL, node.address, 4789)
    await node.networks.check_paths(PathCheck(number=1, mtu=0))
    assert sh("ip", "-n", node.netns, "link", "show", "shoal0-ing") == mesh

    await node.networks.check_paths(PathCheck(number=2, mtu=1500))
    assert (links(dual.netns), links(chosen.netns)) == ([1450, 1450], [1400, 1450])
