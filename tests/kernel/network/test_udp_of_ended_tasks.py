"""Checks that the UDP connections that a task has begun end with it, and no others.

A server that sends to its client begins such a connection if conntrack has none. It leaves the node
from the published port, so the client's packets count as its replies, and keep it alive.
"""

import socket

import pytest
from msgspec.structs import replace

from common.protocol.endpoint_table import PublishedPort
from tests.kernel.network.conftest import MakeLab
from tests.kernel.network.flows import CLIENT_PORT, client_of, say
from tests.kernel.network.rig import NETWORK, Lab, Node, Service, run, spec
from tests.support.stale_flows import flush_stale_flows
from worker.network.conntrack_cleanup import ConntrackSweep
from worker.network.model import HostPort, Sandbox
from worker.network.netlink import conntrack

pytestmark = pytest.mark.root

PORT = PublishedPort(protocol="udp", published=80, target=80)
CLIENT = "10.77.0.100"


async def push(netns: str, to: str = CLIENT) -> None:
    await run(netns, "push", "80", to, CLIENT_PORT)


async def game(lab: Lab, *ports: PublishedPort) -> Service:
    await lab.join()
    service = Service(lab, "game", "10.0.1.2", ports)
    await lab.put(NETWORK, service.entry)
    return service


@pytest.mark.parametrize("heir_on", [0, 1], ids=["same node", "other node"])
@pytest.mark.parametrize("start_first", [False, True], ids=["stop-first", "start-first"])
async def test_a_client_reaches_the_next_task(
    make_lab: MakeLab, heir_on: int, start_first: bool
) -> None:
    lab = await make_lab(2)
    service = await game(lab, PORT)
    old = await service.add(lab.nodes[0], "10.0.1.10")
    async with client_of(lab, lab.nodes[0]) as client:
        assert await say(client) == "game.10"
        if start_first:
            await service.add(lab.nodes[heir_on], "10.0.1.11")
        await service.activate(old, False)
        await push(old.sandbox.netns)
        await service.drop(old)
        await flush_stale_flows(old.node.networks)
        if not start_first:
            await service.add(lab.nodes[heir_on], "10.0.1.11")
        assert await say(client) == "game.11"


async def test_a_client_reaches_the_host_port_after_a_task_without_one(make_lab: MakeLab) -> None:
    lab = await make_lab(1)
    await game(lab)
    (node,) = lab.nodes
    old = await node.networks.open_sandbox(spec("old", "10.0.1.10"))
    await push(old.netns)
    await node.networks.close_sandbox(old.id)
    ports = (HostPort(protocol="udp", published=80, target=80),)
    new = await node.networks.open_sandbox(replace(spec("new", "10.0.1.11"), host_ports=ports))
    await lab.serve(new, "new")
    await flush_stale_flows(node.networks)
    async with client_of(lab, node) as client:
        assert await say(client) == "new"


async def test_the_next_daemon_forgets_what_a_killed_one_has_left(
    make_lab: MakeLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    lab = await make_lab(1)
    service = await game(lab, PORT)
    (node,) = lab.nodes
    old = await service.add(node, "10.0.1.10")
    await service.add(node, "10.0.1.11")
    await push(old.sandbox.netns)
    with monkeypatch.context() as killed:
        killed.setattr(ConntrackSweep, "_forget", lambda self: None)
        await service.drop(old)
        await flush_stale_flows(node.networks)
    await lab.restart(node)
    await flush_stale_flows(node.networks)
    async with client_of(lab, node) as client:
        assert await say(client) == "game.11"


async def test_the_connections_of_living_tasks_and_of_the_node_stay(make_lab: MakeLab) -> None:
    lab = await make_lab(1)
    service = await game(lab, PORT)
    (node,) = lab.nodes
    ended, living, unlisted = [await service.add(node, f"10.0.1.{n}") for n in (10, 11, 12)]
    senders: list[Sandbox | Node] = [ended.sandbox, living.sandbox, unlisted.sandbox, node]
    targets = [f"10.77.0.{201 + number}" for number in range(len(senders))]
    for sender, target in zip(senders, targets, strict=True):
        await push(sender.netns, target)

    async def tracked() -> list[bool]:
        await flush_stale_flows(node.networks)
        networks = node.networks
        found = await networks._helper.run(conntrack.connected_backends, networks._machine._filter)
        return [socket.inet_aton(target) in found for target in targets]

    assert await tracked() == [True, True, True, True]
    await lab.remove(unlisted.backend)
    await service.drop(ended)
    assert await tracked() == [False, True, True, True]
    await lab.restart(node)
    assert await tracked() == [False, True, True, True]


async def test_a_container_that_is_disconnected_leaves_no_connection(make_lab: MakeLab) -> None:
    lab = await make_lab(1)
    service = await game(lab, PORT)
    (node,) = lab.nodes
    await service.add(node, "10.0.1.11")
    old = await node.networks.open_sandbox(spec("old", "10.0.1.10"))
    await push(old.netns)
    await node.networks.set_attachments(old.id, ())
    await flush_stale_flows(node.networks)
    async with client_of(lab, node) as client:
        assert await say(client) == "game.11"
