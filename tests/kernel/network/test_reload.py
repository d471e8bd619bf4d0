"""Floods a port with connections while its nftables table changes.

A packet is lost only if a commit falls into the microsecond that it spends in the rules. So the
tests need many of both.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest

from common.protocol.endpoint_table import PublishedPort
from tests.kernel.network.conftest import MakeLab
from tests.kernel.network.rig import (
    DEADLINE_S,
    NETWORK,
    Lab,
    Node,
    Replica,
    Server,
    Service,
    ask,
    enter,
    sh,
    spec,
)
from tests.kernel.network.sandboxes import create_network
from worker.network.loadbalancer import nft_maps
from worker.network.netlink.codec import Message
from worker.network.sandbox import nft_rules, sandbox

pytestmark = pytest.mark.root

PORT, TARGETS = 8080, (81, 82, 83)


async def start(netns: str, *words: str) -> asyncio.subprocess.Process:
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*enter(netns, *words), stdin=pipe, stdout=pipe)
    assert process.stdout is not None
    async with asyncio.timeout(DEADLINE_S):
        await process.stdout.readline()
    return process


async def one_task(lab: Lab) -> Replica:
    """Publish PORT for a task that accepts connections at all of TARGETS."""
    await lab.join()
    port = PublishedPort(protocol="tcp", published=PORT, target=TARGETS[0])
    web = Service(lab, "web", "10.0.1.2", [port])
    await lab.put(NETWORK, web.entry)
    task = await web.add(lab.nodes[0], "10.0.1.10")
    for target in TARGETS:
        lab.servers.append(Server(await start(task.sandbox.netns, "sink", str(target)), "sink"))
    return task


@asynccontextmanager
async def none_fails(netns: str, address: str, port: int) -> AsyncIterator[None]:
    client = await start(netns, "flood", address, str(port))
    try:
        yield
    finally:
        output, _ = await client.communicate(b"\n")
    assert json.loads(output).keys() == {"connected"}, output


async def repeat(node: Node, count: int, change: Callable[[], None]) -> None:
    def run() -> None:
        for _ in range(count):
            change()

    await node.networks._helper.run(run)


async def test_a_published_port_answers_while_its_table_is_loaded(make_lab: MakeLab) -> None:
    lab = await make_lab(1)
    await one_task(lab)
    [node] = lab.nodes
    async with none_fails(f"{lab.prefix}-client", node.address, PORT):
        await repeat(node, 600, node.networks._machine._nat.load_ruleset)


async def test_a_published_port_answers_while_it_gains_and_loses_tasks(make_lab: MakeLab) -> None:
    lab = await make_lab(1)
    address = (await one_task(lab)).sandbox.node_address
    [node] = lab.nodes
    table = node.networks._machine._nat

    def change() -> None:
        for targets in (TARGETS, TARGETS[:1]):
            table.publish_ports((), {("tcp", PORT): {(address, target) for target in targets}})

    async with none_fails(f"{lab.prefix}-client", node.address, PORT):
        await repeat(node, 5000, change)


async def test_a_virtual_ip_answers_while_the_tables_of_its_client_are_loaded(
    make_lab: MakeLab,
) -> None:
    lab = await make_lab(1)
    await one_task(lab)
    [node] = lab.nodes
    client = await node.networks.open_sandbox(spec("client", "10.0.1.20"))
    vips, table = node.networks._machine.vips, node.networks._table
    await repeat(node, 1, vips.sockets.close)  # as at the start of a daemon
    async with none_fails(client.netns, "10.0.1.2", TARGETS[0]):
        await repeat(node, 1000, lambda: vips.reload_sandbox("client", table))
    await repeat(node, 1, vips.sockets.load_programs)


def nft(netns: str, command: str) -> str:
    path = netns if netns.startswith("/") else f"/run/netns/{netns}"
    return sh("nsenter", f"--net={path}", "nft", "--handle", command)


def handles(netns: str) -> set[str]:
    """Return the tables, chains and sets, each with the number that it got when it was added."""
    lines = nft(netns, "list ruleset").splitlines()
    return {line.strip() for line in lines if "{ # handle" in line}


async def test_a_new_daemon_keeps_all_tables_chains_and_sets(
    make_lab: MakeLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The tables are like those of release 0.3.0, which has each redirecting chain only once."""
    lab = await make_lab(1)
    [node] = lab.nodes
    with monkeypatch.context() as old:
        twice = nft_maps.nat_chains

        def once(*arguments: Any) -> list[Message]:
            return twice(*arguments)[: 1 + len(arguments[-1])]

        old.setattr(nft_maps, "nat_chains", once)
        old.setattr(
            sandbox, "load_balancing_rules", nft_rules.load_balancing_rules.__wrapped__
        )  # without its cache
        task = await one_task(lab)
        await create_network(lab, "own", "172.20.0.0/24")
    before = {netns: handles(netns) for netns in (node.netns, task.sandbox.netns)}
    async with none_fails(f"{lab.prefix}-client", node.address, PORT):
        await lab.restart(node)
    for netns, kept in before.items():
        after = handles(netns)
        assert kept < after
        assert all("-again" in line for line in after - kept)


@pytest.mark.parametrize(
    "damage",
    [
        "add chain ip T other { type filter hook prerouting priority 0; policy drop; }",
        "add chain ip T guard { policy drop; }",
        "add table ip T { flags dormant; }",
        "add element ip T dead { tcp . 9 }; add set ip T other { type mark; }",
        "flush table ip T; delete set ip T dead; add set ip T dead { type ipv6_addr; }",
        "delete chain ip T pre; add chain ip T pre { type filter hook input priority 0; }",
    ],
)
async def test_a_load_undoes_what_another_program_did_to_the_table(
    make_lab: MakeLab, damage: str
) -> None:
    lab = await make_lab(1)
    await lab.join()
    web = Service(
        lab, "web", "10.0.1.2", [PublishedPort(protocol="tcp", published=PORT, target=80)]
    )
    await lab.put(NETWORK, web.entry)
    await web.add(lab.nodes[0], "10.0.1.10")
    [node] = lab.nodes
    machine = node.networks._machine

    def content() -> list[str]:
        lines = nft(node.netns, f"list table ip {machine._names.table}").splitlines()
        return sorted(line.partition("#")[0] for line in lines)

    before = content()
    nft(node.netns, damage.replace(" T", f" {machine._names.table}"))
    await repeat(node, 1, machine._nat.load_ruleset)
    assert content() == before
    assert await ask(f"{lab.prefix}-client", node.address, PORT) == {"web.10": 1}
