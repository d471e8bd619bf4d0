"""A firewall drops the port of encrypted networks, which routes use, too."""

import asyncio
import base64

import pytest

from common.model.access_control import AccessRole, Caller
from common.model.node import Node, NodeState
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.overlay import SimulatedNetworks

STACK = """
services: {web: {image: 'web:1', deploy: {mode: global}, environment: [V=%d], networks: [secure]}}
networks: {secure: {driver_opts: {encrypted: ''}}}
"""
PLAIN = "services: {web: {image: 'web:1', deploy: {mode: global}}}"
ROUTED = "services: {web: {image: 'web:1', deploy: {labels: [shoal.route=web.example.com:80]}}}"
NAMED = "4790/udp is blocked", "between m1 (192.0.2.1) and w1 (192.0.2.2)"


@pytest.fixture(autouse=True)
def wireguard(monkeypatch):
    monkeypatch.setattr(SimulatedNetworks, "tunnel_key", base64.b64encode(b"k" * 32).decode())


def states(cluster):
    return {node.status.state for node in cluster.view().all(Node)}


async def words_of(cluster, line):
    return " ".join((await cluster.attempt(line)).output.split())


async def test_why_and_a_deployment_name_the_port_and_both_nodes():
    async with simulated_cluster(workers=1) as cluster:
        cluster.write({"compose.yaml": STACK % 1})
        assert "4790" not in (await cluster.shoal("stack deploy shop")).output
        cluster["w1"].is_tunnel_closed = True
        await asyncio.sleep(35)
        cluster.write({"compose.yaml": STACK % 2})
        for line in ("why", "why shop_web", "stack deploy shop"):
            said = await words_of(cluster, line)
            assert [said.count(text) for text in NAMED] == [1, 1], said
            assert "4789" not in said

        await cluster["m1"].restart_daemon()
        await cluster.until(cluster.find_leader)
        await asyncio.sleep(1)
        await cluster.until(lambda: states(cluster) == {NodeState.READY})
        assert NAMED[0] in await words_of(cluster, "why")
        cluster["w1"].is_tunnel_closed = False
        await asyncio.sleep(30)
        assert "4790" not in await words_of(cluster, "why")


async def test_a_pipeline_learns_of_it_too():
    pipeline = Caller(name="ci", via="access", role=AccessRole.DEPLOY, stacks=("shop",))
    async with simulated_cluster(workers=1) as cluster:
        cluster["w1"].is_tunnel_closed = True
        await asyncio.sleep(35)
        cluster.write({"compose.yaml": STACK % 1})
        said = " ".join((await cluster.shoal("stack deploy shop", caller=pipeline)).output.split())
        assert all(text in said for text in NAMED), said


@pytest.mark.parametrize("file", [ROUTED, STACK % 1], ids=["route", "encrypted network"])
async def test_the_first_deployment_that_needs_the_port_names_it(file):
    async with simulated_cluster(workers=1) as cluster:
        cluster.write({"compose.yaml": file})
        cluster["w1"].is_tunnel_closed = True
        said = await words_of(cluster, "stack deploy shop")
        assert all(text in said for text in NAMED), said


async def test_a_service_that_needs_no_tunnel_is_not_blamed():
    async with simulated_cluster(workers=1) as cluster:
        cluster["w1"].is_tunnel_closed = True
        await asyncio.sleep(35)
        cluster.write({"compose.yaml": PLAIN})
        for line in ("stack deploy shop", "why shop_web"):
            assert "4790" not in await words_of(cluster, line)
        assert "4790" in await words_of(cluster, "why")
